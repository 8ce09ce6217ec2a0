"""Lines of a file as events or rejections, and batches of them. Only one batch is in memory at a time."""

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from itertools import count, islice
from typing import NamedTuple

from raftpay.ledger import Account, Transfer


class Rejection(NamedTuple):
    """A line that did not take effect, and why. result: the ledger's name for it, or one of forms.py."""

    line: int
    id: str
    result: str
    iso_reason: str | None
    reason: str


# The number of a line, and what it says.
ParsedLine = tuple[int, Transfer | Account | Rejection]


@dataclass(slots=True)
class LineBatch:
    """Consecutive lines of the file. `lines` has the line number of each of `events`.

    number: 1, 2, … in the order of the file.
    position: how many bytes of the file are read up to the end of this batch.
    given_at: when a worker first got it, by the event loop's clock; None before, and for a batch without events.
    may_have_happened: it was handed out and never answered: some or all of it may be in the ledger.
    """

    number: int
    events: list[Transfer | Account] = field(default_factory=list)
    lines: list[int] = field(default_factory=list)
    rejections: list[Rejection] = field(default_factory=list)
    position: int = 0
    given_at: float | None = None
    may_have_happened: bool = False

    def __len__(self) -> int:
        return len(self.events) + len(self.rejections)


def batches(lines: Iterator[ParsedLine], size: int, position: Callable[[], int]) -> Iterator[LineBatch]:
    """size: lines per batch. position: tells how many bytes of the file are read."""
    for number in count(1):
        batch = LineBatch(number)
        for line, event in islice(lines, size):
            if isinstance(event, Rejection):
                batch.rejections.append(event)
            else:
                batch.events.append(event)
                batch.lines.append(line)
        if not len(batch):
            return
        batch.position = position()
        yield batch
