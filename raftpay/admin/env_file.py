"""Reads a file of environment variables, and writes it so that systemd and Compose both get the same values.

The two read one file differently: systemd drops a line that begins with `export`, and Compose replaces `$word`.
"""

import re
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from raftpay.errors import ConfigError

_BLANK_OR_COMMENT: Final = re.compile(r"\s+|[#;].*")
_ASSIGNMENT: Final = re.compile(
    r"""
    (?:export[ \t]+)? (?P<name>[A-Za-z_][A-Za-z0-9_]*) [ \t]*=[ \t]*+
    (?: '(?P<single>[^']*)'
      | "(?P<double>(?:[^"\\]|\\.)*)"
      | (?!['"]) (?P<bare>(?:[^\\\n]|\\.)*?)
    )
    [ \t]* (?:(?<=[ \t])\#[^\n]*)? (?:\n|\Z)
    """,
    re.VERBOSE | re.DOTALL,
)
# A line whose value Compose takes from its own environment: NAME, NAME=$OTHER, or a value with ${OTHER} in it.
_REFERENCE: Final = re.compile(r"""[A-Za-z_]\w*(?:="?(?:\$[A-Za-z_]\w*"?|[^'\\\n]*\$\{.*))?[ \t]*$""", re.MULTILINE)
_NEEDS_NO_QUOTES: Final = re.compile(r"[A-Za-z0-9_@%+=:,./-]*")


def rewritten(path: Path, *, is_for_compose: bool = False) -> str:
    """Return the file as a text that systemd and Compose read alike. Quotes and backslashes work as in a shell.

    Nothing is expanded. With `is_for_compose`, lines that refer to Compose's environment stay as they are. Raises
    ConfigError, which never quotes the file, because it holds secrets.
    """
    return "".join(f"{line}\n" for line in _lines(path, is_for_compose))


def _lines(path: Path, is_for_compose: bool) -> Iterator[str]:
    try:
        text = path.read_text(encoding="utf-8-sig", errors="replace")
    except OSError as error:
        raise ConfigError(f"{path} cannot be read: {error.strerror}") from error
    position = 0
    while position < len(text):
        if skipped := _BLANK_OR_COMMENT.match(text, position):
            position = skipped.end()
            continue
        if is_for_compose and (reference := _REFERENCE.match(text, position)):
            yield reference[0]
            position = reference.end()
            continue
        found = _ASSIGNMENT.match(text, position)
        if found is None or set(_value(found)) & {"\0", "\N{REPLACEMENT CHARACTER}"}:
            line = text.count("\n", 0, position) + 1
            raise ConfigError(
                f"{path}, line {line}: expected NAME=VALUE in UTF-8, such as AWS_ACCESS_KEY_ID=… and "
                "AWS_SECRET_ACCESS_KEY=…, each on its own line. Rewrite a CSV file or an AWS profile in that form"
            )
        yield f"{found['name']}={_quoted(_value(found))}"
        position = found.end()


def _value(assignment: re.Match[str]) -> str:
    if assignment["single"] is not None:
        return assignment["single"]
    if assignment["double"] is not None:
        return re.sub(r'\\(?:\n|(["\\`$]))', r"\1", assignment["double"])
    return re.sub(r"\\(?:\n|(.))", r"\1", assignment["bare"])


def _quoted(value: str) -> str:
    if _NEEDS_NO_QUOTES.fullmatch(value):
        return value
    escaped = re.sub(r'["\\$]', r"\\\g<0>", value)
    return f'"{escaped}"'
