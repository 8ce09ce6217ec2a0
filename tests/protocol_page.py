"""The reference in docs/reference/protocol.md. `python -m tests.protocol_page` writes it."""

from collections.abc import Iterator
from enum import Enum
from pathlib import Path
from types import NoneType, UnionType
from typing import Annotated, Any, Final, Literal, Union, get_args, get_origin

import msgspec
from msgspec import NODEFAULT, Struct

from raftpay.ledger import TIME_MAX, AccessResult, CreateAccountResult, CreateTransferResult, OperatorResult
from raftpay.operations import OPERATIONS, Kind, Operation, Read

PAGE: Final = Path(__file__).resolve().parent.parent / "docs" / "reference" / "protocol.md"
MARK: Final = "from raftpay/operations.py. -->\n"

WORDS: Final = {str: "text", bytes: "bin", int: "integer", float: "float", bool: "bool", NoneType: "null"}


class Reference:
    """structs: those that were named so far, in order; each has a row of its own."""

    def __init__(self) -> None:
        self.structs: dict[str, type[Struct]] = {}

    def word(self, kind: Any) -> str:
        """What a value of that type is called."""
        origin, parts = get_origin(kind), get_args(kind)
        if kind in WORDS:
            return WORDS[kind]
        if origin is Annotated:
            return self.word(parts[0])
        if origin is Literal:
            return " or ".join(f"`{value}`" if value else "empty" for value in parts)
        if origin in (UnionType, Union):
            return " or ".join(map(self.word, parts))
        if origin is list:
            return f"[{self.word(parts[0])} …]"
        if origin is tuple:
            return f"[{', '.join(map(self.word, parts))}]"
        if isinstance(kind, type) and issubclass(kind, Enum):
            names = [f" ({choice.name.lower()})" if isinstance(choice, int) else "" for choice in kind]
            return " or ".join(f"{choice.value}{name}" for choice, name in zip(kind, names, strict=True))
        struct = origin or kind
        if parts:
            return f"{{items: [{self.word(parts[0])} …], cursor: text}}"
        self.structs[struct.__name__] = struct
        return str(struct.__name__)

    def fields(self, struct: type[Struct]) -> str:
        found = []
        for field in msgspec.structs.fields(struct):
            if field.type == Read:
                found.append("`read`")
                continue
            # A node leaves nothing out: only what it is sent has defaults.
            has_default = struct.__struct_config__.forbid_unknown_fields or struct.__struct_config__.array_like
            default = "" if field.default is NODEFAULT or not has_default else f" = {_text(field.default)}"
            found.append(f"`{field.name}`: {self.word(field.type)}{default}")
        return ", ".join(found)


def _text(default: object) -> str:
    return "2^63-1" if default == TIME_MAX else msgspec.json.encode(default).decode()


def _consistency(operation: Operation[Any, Any]) -> str:
    if operation.kind is not Kind.QUESTION:
        return "committed"
    return "as `read` says" if operation.is_about_books else "that node's view"


def reference() -> Iterator[str]:
    words = Reference()
    yield "| operation | parameters | result | seen | role |\n| --- | --- | --- | --- | --- |"
    for name, row in OPERATIONS.items():
        asked, reply = words.fields(row.request), words.word(row.reply)
        yield f"| `{name}`<br>{row.sentence} | {asked} | {reply} | {_consistency(row)} | {row.role.value} |"
    yield "\n### Types\n\nAccount and Transfer are arrays of these fields, in order; all others are maps.\n"
    yield "| type | fields |\n| --- | --- |"
    done = 0
    while done < len(words.structs):
        name, struct = list(words.structs.items())[done]
        yield f"| {name} | {words.fields(struct)} |"
        done += 1


def results() -> Iterator[str]:
    """Each set by its numbers, which are those of the wire."""
    yield "\n### Results\n\n| of | |\n| --- | --- |"
    for of, kind in {
        "`create_accounts`": CreateAccountResult,
        "`create_transfers`": CreateTransferResult,
        "`operate`": OperatorResult,
        "`add_access`, `remove_access`": AccessResult,
    }.items():
        yield f"| {of} | {', '.join(f'{int(result)} `{result.wire_name}`' for result in kind)} |"


def page() -> str:
    """The page as it should be."""
    written, mark, _ = PAGE.read_text().partition(MARK)
    return written + mark + "\n" + "\n".join([*reference(), *results()]) + "\n"


if __name__ == "__main__":
    PAGE.write_text(page())
