"""Defines a parsed line of a file (a transfer, an account or a rejection), and a batch of such lines."""

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from raftpay.model import Account, Transfer


class Rejection(NamedTuple):
    """A line of a file that was rejected by the parser or the ledger, together with the reason."""

    line: int
    id: str
    # The name of the ledger's result, or of one that forms.py defines, such as `line_malformed`.
    result: str
    # The ISO 20022 reason code, such as AM05, or None if no code fits.
    iso_reason: str | None
    # The explanation and advice for people.
    reason: str


# A line's number, and what it was parsed into.
ParsedLine = tuple[int, Transfer | Account | Rejection]


@dataclass(slots=True)
class LineBatch:
    """Consecutive lines of a file, which are sent to the ledger in one request."""

    # Batches are numbered from 1 in the order of the file.
    number: int
    # The transfers or accounts of the valid lines.
    items: list[Transfer | Account] = field(default_factory=list)
    # The line number of each of `items`.
    lines: list[int] = field(default_factory=list)
    rejections: list[Rejection] = field(default_factory=list)
    # How many bytes of the file have been read up to the end of this batch.
    position: int = 0
    # The event loop's time at which this batch was first sent, or None if it was not.
    given_at: float | None = None

    def __len__(self) -> int:
        return len(self.items) + len(self.rejections)


def abridged(items: Sequence[object], shown_max: int = 10) -> str:
    """Join the first lines or names for a message, and count the rest."""
    more = f" and {len(items) - shown_max:,} more" if len(items) > shown_max else ""
    return ", ".join(map(str, items[:shown_max])) + more
