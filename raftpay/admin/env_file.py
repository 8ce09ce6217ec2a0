"""Reads a file of environment variables, and writes it so that systemd, Compose and a shell get the same values.

They read one file differently: systemd drops a line that begins with `export`, and Compose replaces `$word`.
"""

import re
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from raftpay.errors import ConfigError

_BLANK_OR_COMMENT: Final = re.compile(r"\s+|[#;].*")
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
_KEYS: Final = ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY")
_NEEDS_NO_QUOTES: Final = re.compile(r"[A-Za-z0-9_@%+=:,./-]*")


@dataclass(slots=True)
class EnvFile:
    """The variables of a file. No warning quotes a value, because the values are secrets."""

    # Those that Compose takes from its own environment are only in `text`.
    values: dict[str, str] = field(default_factory=dict)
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
        found = _ASSIGNMENT.match(text, position)
        if found is None or set(_value(found)) & {"\0", "\N{REPLACEMENT CHARACTER}"}:
            line = text.count("\n", 0, position) + 1
            raise ConfigError(
                f"{path}, line {line}: expected NAME=VALUE in UTF-8, such as AWS_ACCESS_KEY_ID=… and "
                "AWS_SECRET_ACCESS_KEY=…, each on its own line. Rewrite a CSV file or an AWS profile in that form"
            )
        name = found["name"]
        file.values[name] = _value(found)
        file.text += f"{name}={_quoted(file.values[name], is_for_compose)}\n"
        file.warnings += [f"{path}: the value of {name} {warning}" for warning in _warnings(found, is_for_compose)]
        position = found.end()
    if not file.text:
        file.warnings.append(
            f"{path} has no variables, so the nodes get no AWS_ACCESS_KEY_ID or other setting from it."
        )
    file.warnings += [f"{path}: {name} is empty." for name in _KEYS if file.values.get(name) == ""]
    return file


def _value(assignment: re.Match[str]) -> str:
    if assignment["single"] is not None:
        return assignment["single"]
    if assignment["double"] is not None:
        return re.sub(r'\\(?:\n|(["\\`$]))', r"\1", assignment["double"])
    return re.sub(r"\\(?:\n|(.))", r"\1", assignment["bare"])


def _warnings(assignment: re.Match[str], is_for_compose: bool) -> Iterator[str]:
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
    if _NEEDS_NO_QUOTES.fullmatch(value):
        return value
    # In double quotes a shell needs a backslash before a backtick, and Compose would keep that.
    if "`" in value and _fits_single_quotes(value):
        return f"'{value}'"
    escaped = re.sub(r'["\\$]' if is_for_compose else r'["\\$`]', r"\\\g<0>", value)
    return f'"{escaped}"'
