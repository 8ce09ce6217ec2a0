"""Stops a file with a key that its run has paid in another encoding. Only runs that release 0.12.0 began are checked.

That release guessed each file's encoding, and did not record the guess. If it read "Kovač" as "Kovaè", the right
reading has another id, and would be paid again. So every key outside ASCII is looked up as other encodings read it, at
about fifty lookups a line.
"""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import islice
from typing import Final

from raftpay.errors import ConfigError
from raftpay.ledger import Transfer
from raftpay.payment_files.formats.table import TableSource
from raftpay.payment_files.ids import KeyedIds, normal_key
from raftpay.payment_files.register import ITEMS_PER_REQUEST, FileRegister
from raftpay.payment_files.spool import CheckedBatches
from raftpay.payment_files.submitter import lookup_payments

# What that release could guess, and the other code pages that it could take for one of those.
_GUESSED: Final = ("utf-8", "cp1250", "cp1251", "cp1252", "cp850", "mac-roman", "gb18030", "big5", "cp932", "cp949")
_MISTAKEN: Final = ("cp1253", "cp1254", "cp1255", "cp1256", "cp1257", "cp852", "cp874", "iso8859-2", "iso8859-15")
_SHOWN_MAX: Final = 10


async def check_misread_keys(table: TableSource, checked: CheckedBatches, register: FileRegister) -> None:
    """Raise ConfigError if an unpaid line's payee was paid under another reading of its key."""
    paid = await _paid_readings(table, register)
    # The payee must match, because a misreading can be somebody else's key: "Möller" can become "MÜller".
    suspects = (
        (event.id, f"  line {line}: {paid[line, event.credit_account]}")
        for batch in checked
        for line, event in zip(batch.lines, batch.events, strict=True)
        if isinstance(event, Transfer) and (line, event.credit_account) in paid
    )
    repeats = list[str]()
    while page := dict(islice(suspects, ITEMS_PER_REQUEST)):
        records = await lookup_payments(register.client, list(page))
        repeats += [text for text, record in zip(page.values(), records, strict=True) if record is None]
    if repeats:
        parts = [
            f"{table.options.path} has keys that this run has paid in another encoding. Nothing was sent.",
            *repeats[:_SHOWN_MAX],
            *([f"  and {len(repeats) - _SHOWN_MAX:,} more"] if len(repeats) > _SHOWN_MAX else []),
            "Leave out the lines that are paid, and give the rest under the same --run",
        ]
        raise ConfigError("\n".join(parts))


async def _paid_readings(table: TableSource, register: FileRegister) -> dict[tuple[int, str], str]:
    """Describe each payment that has another reading of a line's key, by that line and the payment's payee."""
    ids = KeyedIds(table.options.run)
    encodings = (*_GUESSED, *_MISTAKEN, table.options.layout.encoding or "utf-8")
    remaining = ((line, key, other) for line, key in table.keys_outside_ascii() for other in _readings(key, encodings))
    paid = dict[tuple[int, str], str]()
    while page := list(islice(remaining, ITEMS_PER_REQUEST)):
        records = await lookup_payments(register.client, [ids.id_of(map(normal_key, other)) for _, _, other in page])
        paid |= {
            (line, record.credit_account): f"the key {' '.join(key)[:40]!r} was paid as {' '.join(other)[:40]!r}"
            for (line, key, other), record in zip(page, records, strict=True)
            if record
        }
    return paid


def _readings(key: Sequence[str], encodings: Sequence[str]) -> Iterator[list[str]]:
    """Yield each other text that the key's cells become if they are saved in one encoding and read in another."""
    text = "\0".join(key)
    saved = set[bytes]()
    for encoding in encodings:
        with suppress(UnicodeError):
            saved.add(text.encode(encoding))
    read = set[str]()
    for data in saved:
        for encoding in encodings:
            with suppress(UnicodeError):
                read.add(data.decode(encoding))
    return (other.split("\0") for other in sorted(read - {text}))
