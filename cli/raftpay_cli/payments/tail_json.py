"""Formats events as the lines of `raftpay tail --json`.

`change_json` alone says what a line looks like. But most events are *plain* transfers, which arrive as columns, and
building an object for each takes several times as long as filling in a text. So one of them is formatted with a marker
in place of each value that varies, and that line is the template for the others.
"""

import os
import re
from collections.abc import Iterable, Iterator
from itertools import chain, count, repeat
from operator import itemgetter
from typing import Any, Final

import msgspec
from msgspec import defstruct
from msgspec.structs import astuple, replace

from raftpay.app.views import names_of
from raftpay.model import Change, ChangePage, TransferFlag, TransferRecord
from raftpay.model.change_feed import PackedPage, TransferColumns, with_hold_kinds
from raftpay.model.fields import decode_metadata, encode_metadata
from raftpay.model.internal_accounts import PREFIXES
from raftpay_cli.ledger_client import record_json
from raftpay_cli.output import unescaped_json

# An event and its transfer as they are printed. Structs are faster to fill and to encode than dicts.
_ChangeJson: Final = defstruct("_ChangeJson", [*Change.__struct_fields__, "is_internal"], gc=False)
_TransferJson: Final = defstruct("_TransferJson", [*TransferRecord.__struct_fields__, "hold_id"], gc=False)
# Making a template takes as long as formatting this many events.
TEMPLATE_EVENTS_MIN: Final = 16
# All plain events have the same value in each of these columns.
_SAME_IF_PLAIN: Final = ("kind", "flags", "is_linked", "value_date")
# A marker is these digits and the number of its column. They are random, so that no text in the ledger has them.
_MARKER_START: Final = str(int.from_bytes(b"\x01" + os.urandom(16)))
_MARKER_DIGITS: Final = 2
# In metadata, a pair with a marker as its key stands for all pairs.
_MARKED_PAIR: Final = re.compile(f'"({_MARKER_START}[0-9]+)": ""')


def change_json(change: Change) -> Any:
    """Return an event for `json_lines`, with each record as `record_json` gives it."""
    value: Any = _ChangeJson(*astuple(change), change.is_internal)
    if (transfer := change.transfer) is not None:
        value.transfer = _TransferJson(*astuple(transfer), transfer.hold_id)
        value.transfer.flags = names_of(TransferFlag, transfer.flags)
    if change.account is not None:
        value.account = record_json(change.account)
    if change.transaction is not None:
        value.transaction = record_json(change.transaction)
    return value


def event_lines(page: ChangePage) -> Iterator[str]:
    """Yield the page's events in order, each as `unescaped_json` gives it.

    A line is made only when it is asked for, because all lines of a page together would need fresh memory each time.
    """
    if not isinstance(page, PackedPage):
        return _lines_of(page.items)
    items = zip(page.items, _lines_of(with_hold_kinds(page.items)), strict=True)
    # The first sequence number and the lines of each run of consecutive events.
    runs: list[tuple[int, Iterable[str]]] = [(change.sequence, (line,)) for change, line in items]
    runs += [(columns.sequence[0], _column_lines(columns)) for columns in page.columns]
    return chain.from_iterable(lines for _, lines in sorted(runs, key=itemgetter(0)))


def _column_lines(columns: TransferColumns) -> Iterator[str]:
    """Fill in the template for every event, and replace the lines of those that are not plain."""
    are_plain = _are_plain(columns)
    if sum(are_plain) < TEMPLATE_EVENTS_MIN:
        return _lines_of(with_hold_kinds(columns.changes()))
    places = [place for place, is_plain in enumerate(are_plain) if not is_plain]
    others = dict(zip(places, _lines_of(with_hold_kinds(columns.at(places).changes())), strict=True))
    return map(others.get, count(), _plain_lines(columns, are_plain.index(True)), strict=False)


def _lines_of(changes: Iterable[Change]) -> Iterator[str]:
    return map(unescaped_json, map(change_json, changes))


def _are_plain(columns: TransferColumns) -> list[bool]:
    """Return for each event whether all that varies in its line is copied from the columns, and not derived."""
    value_dates = columns.value_date or repeat(0)
    cells = zip(columns.flags, columns.is_linked, value_dates, columns.currency, strict=False)
    return [not (flags or is_linked or day or currency in PREFIXES) for flags, is_linked, day, currency in cells]


def _plain_lines(columns: TransferColumns, plain_place: int) -> Iterator[str]:
    """Format every event as if it were plain, like the one at `plain_place`. There must be at least two."""
    # For each marker, the texts that take its place.
    texts: list[list[str]] = []

    def cell_or_marker(cells: list[Any], name: str) -> list[Any]:
        if not cells or name in _SAME_IF_PLAIN or (cells[0] == cells[-1] and cells.count(cells[0]) == len(cells)):
            return cells[plain_place : plain_place + 1]
        marker = f"{_MARKER_START}{len(texts):0{_MARKER_DIGITS}}"
        if name == "metadata":
            texts.append([unescaped_json(decode_metadata(text))[1:-1] if text else "" for text in cells])
            return [encode_metadata({marker: ""})]
        texts.append(_texts_of(cells))
        return [type(cells[0])(marker)]

    names = [name for name in columns.__struct_fields__ if name != "balances"]
    sample = replace(
        columns,
        balances=[cell_or_marker(cells, "balances") for cells in columns.balances],
        **{name: cell_or_marker(getattr(columns, name), name) for name in names},
    )
    (template,) = _lines_of(sample.changes())
    start, *rests = _MARKED_PAIR.sub(r"\1", template).split(_MARKER_START)
    pieces: list[Iterable[str]] = [repeat(start)]
    for rest in rests:
        pieces += texts[int(rest[:_MARKER_DIGITS])], repeat(rest[_MARKER_DIGITS:])
    return map("".join, zip(*pieces, strict=False))


def _texts_of(cells: list[Any]) -> list[str]:
    """Return a column of integers or of strings as JSON. A string lacks its quotes, which are in the template."""
    encoded = msgspec.json.encode(cells)
    if not isinstance(cells[0], str):
        return encoded[1:-1].decode().split(",")
    return [unescaped_json(cell)[1:-1] for cell in cells] if b"\\" in encoded else cells
