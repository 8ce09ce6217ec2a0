"""Markdown from tables of values and from docstrings."""

import ast
import inspect
import re
from collections.abc import Iterable, Sequence
from enum import Enum
from itertools import pairwise
from typing import Final

# "name: …" or "name, other: …" at the start of a line or sentence describes arguments or fields.
_DESCRIBED: Final = re.compile(r"(?:^|(?<=\. ))([a-z_]+(?:, [a-z_]+)*): ", re.MULTILINE)


def table(head: Sequence[str], rows: Iterable[Sequence[object]]) -> str:
    lines = [head, ["---"] * len(head), *rows]
    return "\n".join("| " + " | ".join(one_line(str(cell)).replace("|", "\\|") for cell in row) + " |" for row in lines)


def names(words: Iterable[str]) -> str:
    return ", ".join(f"`{word}`" for word in words)


def one_line(text: str) -> str:
    return " ".join(text.split())


def prose(docstring: str | None) -> str:
    """Paragraphs are joined into lines, described names become a list, and an indented paragraph becomes code."""
    blocks = []
    for paragraph in inspect.cleandoc(docstring or "").split("\n\n"):
        if paragraph.startswith("  "):
            blocks.append(f"```text\n{paragraph}\n```")
            continue
        text, *described = _DESCRIBED.split(paragraph)
        items = [f"- `{name}`: {one_line(what)}" for name, what in zip(described[::2], described[1::2], strict=True)]
        blocks += [one_line(text), "\n".join(items)]
    return "\n\n".join(filter(None, blocks))


def meanings(kind: type[Enum]) -> dict[str, str]:
    """The string below each member of an enum, by the member's name."""
    (definition,) = ast.parse(inspect.getsource(kind)).body
    assert isinstance(definition, ast.ClassDef)
    return {
        ast.unparse(member.targets[0]): ast.literal_eval(below.value)
        for member, below in pairwise(definition.body)
        if isinstance(member, ast.Assign) and isinstance(below, ast.Expr)
    }


def members(kind: type[Enum]) -> str:
    said = meanings(kind)
    return table(["name", "value", "meaning"], [(f"`{item.name}`", item.value, said[item.name]) for item in kind])
