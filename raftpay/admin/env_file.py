"""Reads a file of environment variables, and writes it so that systemd, Compose and a shell get the same values.

`raftpay init --backup-env` names such a file, with the credentials for the backup's bucket. The three programs would
read it differently: systemd drops a line that begins with `export`, and Compose replaces `$word`. So each node gets a
normalized copy. For example, `export KEY='a b'` becomes `KEY="a b"`.
"""

import re
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from raftpay.errors import ConfigError

_BLANK_OR_COMMENT: Final = re.compile(r"\s+|[#;].*")
# One assignment: an optional `export`, the name, = or :, a value in single quotes, double quotes or none, and an
# optional comment. A colon before // is no separator, so that a line with only a URL is refused.
_ASSIGNMENT: Final = re.compile(
    r"""
    (?:export[ \t]+)? (?P<name>[A-Za-z_][A-Za-z0-9_]*) [ \t]*(?:=|:(?!//))[ \t]*+
    (?: '(?P<single>[^']*)'
      | "(?P<double>(?:[^"\\]|\\.)*)"
      | (?!['"]) (?P<bare>(?:[^\\\n]|\\.)*?)
    )
    [ \t]* (?:(?<=[ \t])\#[^\n]*)? (?:\n|\Z)
    """,
    re.VERBOSE | re.DOTALL,
)
# A line whose value Compose takes from its own environment: NAME, NAME=$OTHER, or a value with ${OTHER} in it.
_REFERENCE: Final = re.compile(
    r"""[A-Za-z_]\w*(?:(?:=|: *)"?(?:\$[A-Za-z_]\w*"?|[^'\\\n]*\$\{.*))?[ \t]*$""", re.MULTILINE
)
_CREDENTIAL_NAMES: Final = ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY")
_NEEDS_NO_QUOTES: Final = re.compile(r"[A-Za-z0-9_@%+=:,./-]*")


@dataclass(slots=True)
class EnvFile:
    """The variables of a file. No warning quotes a value, because the values are secrets."""

    # The value of each variable. Variables that Compose takes from its own environment are only in `text`.
    values: dict[str, str] = field(default_factory=dict)
    # The normalized file.
    text: str = ""
    warnings: list[str] = field(default_factory=list)


def read_env_file(path: Path, *, is_for_compose: bool = False) -> EnvFile:
    """Read lines of NAME=VALUE or NAME: VALUE. Quotes and backslashes work as in a shell.

    Nothing is expanded. With `is_for_compose`, lines that refer to Compose's environment stay as they are. Raises
    ConfigError, which never quotes the file.
    """
    try:
        text = path.read_text(encoding="utf-8-sig", errors="replace")
    except OSError as error:
        raise ConfigError(f"{path} cannot be read: {error.strerror}") from error
    file = EnvFile()
    position = 0
    while position < len(text):
        if skipped := _BLANK_OR_COMMENT.match(text, position):
            position = skipped.end()
            continue
        if is_for_compose and (reference := _REFERENCE.match(text, position)):
            file.text += f"{reference[0]}\n"
            position = reference.end()
            continue
        assignment = _ASSIGNMENT.match(text, position)
        # Bytes that are not UTF-8 were read as the replacement character.
        if assignment is None or set(_value(assignment)) & {"\0", "\N{REPLACEMENT CHARACTER}"}:
            line = text.count("\n", 0, position) + 1
            raise ConfigError(
                f"{path}, line {line}: expected NAME=VALUE in UTF-8, such as AWS_ACCESS_KEY_ID=… and "
                "AWS_SECRET_ACCESS_KEY=…, each on its own line. Rewrite a CSV file or an AWS profile in that form"
            )
        name = assignment["name"]
        file.values[name] = _value(assignment)
        file.text += f"{name}={_quoted(file.values[name], is_for_compose)}\n"
        file.warnings += [f"{path}: the value of {name} {warning}" for warning in _warnings(assignment, is_for_compose)]
        position = assignment.end()
    if not file.text:
        file.warnings.append(
            f"{path} has no variables, so the nodes get no AWS_ACCESS_KEY_ID or other setting from it."
        )
    file.warnings += [f"{path}: {name} is empty." for name in _CREDENTIAL_NAMES if file.values.get(name) == ""]
    return file


def _value(assignment: re.Match[str]) -> str:
    """Return the value of an assignment as a shell reads it, without its quotes and escaping backslashes."""
    if assignment["single"] is not None:
        return assignment["single"]
    if assignment["double"] is not None:
        return re.sub(r'\\(?:\n|(["\\`$]))', r"\1", assignment["double"])
    return re.sub(r"\\(?:\n|(.))", r"\1", assignment["bare"])


def _warnings(assignment: re.Match[str], is_for_compose: bool) -> Iterator[str]:
    """Yield a clause for each way in which the value may not be read as its author expects."""
    unescaped = re.sub(r"\\.", " ", assignment["double"] or assignment["bare"] or "")
    if re.search(r"\$[$A-Za-z_{]", unescaped):
        reference = " To have Compose fill in a variable, write ${NAME}." if is_for_compose else ""
        yield f"has $$ or $NAME, which stays as it is written. If you mean that, put it in single quotes.{reference}"
    value = _value(assignment)
    if is_for_compose and "`" in value and not _fits_single_quotes(value):
        yield "has a backtick that cannot be quoted for both Compose and a shell. Do not load backup.env into a shell."


def _fits_single_quotes(value: str) -> bool:
    return not set(value) & set("'\\")


def _quoted(value: str, is_for_compose: bool) -> str:
    """Return the value with the quotes and escapes that it needs in the normalized file."""
    if _NEEDS_NO_QUOTES.fullmatch(value):
        return value
    # In double quotes a shell needs a backslash before a backtick, and Compose would keep that.
    if "`" in value and _fits_single_quotes(value):
        return f"'{value}'"
    escaped = re.sub(r'["\\$]' if is_for_compose else r'["\\$`]', r"\\\g<0>", value)
    return f'"{escaped}"'
