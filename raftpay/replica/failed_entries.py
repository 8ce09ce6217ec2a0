"""A committed entry whose rules raise an exception. That is a bug, and it stops every node that gets there.

Skipping it would let ledgers differ. So the node says all that it knows, leaves a note in its data directory, and ends.
The next start reports the note in its status. The way out is a corrected release, or `raftpay recover plan --to-index`.
"""

import logging
from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import Final

import msgspec
from msgspec import Struct

import raftpay
from raftpay.errors import EntryFailedError, StorageError
from raftpay.ledger import Command, Request, Transfer
from raftpay.log import log_line
from raftpay.raft.log import REGULAR
from raftpay.replica.epochs import command_in
from raftpay.storage.atomic_files import read_whole, save_durably
from raftpay.storage.disk import Disk
from raftpay.storage.journal import Entry

logger = logging.getLogger("raftpay.node")

# After such an end a node waits so long before it applies anything, or it would never be up when somebody asks.
PAUSE_S: Final = 30.0
_NAME: Final = "failed-entry"
_LOGGED_MAX: Final = 20


class LoggedEvent(Struct, frozen=True):
    """What an entry asks for, read without applying it. index: the entry's. by: the caller. amount: minor units."""

    index: int
    by: str
    kind: str
    id: str = ""
    debit_account: str = ""
    credit_account: str = ""
    amount: int | None = None


class FailedEntry(Struct, frozen=True):
    """The note. cause: the type and place of the exception; its message may have what a monitor must not see.

    release: that failed.
    """

    index: int
    cause: str
    release: str

    @property
    def will_fail_again(self) -> bool:
        return self.release == raftpay.__version__ and not self.cause.startswith("MemoryError")

    def __str__(self) -> str:
        return f"entry {self.index} raised {self.cause}; the last one before it is {self.index - 1}"


def events_in(entries: Iterable[Entry]) -> Iterator[LoggedEvent]:
    for entry in entries:
        try:
            command = command_in(entry.payload[1:]) if entry.payload[:1] == REGULAR else b""
            requests = msgspec.msgpack.decode(command[1:], type=Command).requests if command else []
        except (ValueError, RecursionError):  # ValueError: msgspec's errors and UnicodeDecodeError
            yield LoggedEvent(entry.index, "", "unreadable")
        else:
            yield from (event for request in requests for event in _events_of(entry.index, request))


def _events_of(index: int, request: Request) -> Iterator[LoggedEvent]:
    for event in getattr(request, "events", [request]):
        kind = type(event).__name__
        if isinstance(event, Transfer):
            yield LoggedEvent(
                index, request.by, kind, event.id, event.debit_account, event.credit_account, event.amount
            )
        else:
            names = (getattr(event, field, "") for field in ("id", "account_id", "key", "what"))
            yield LoggedEvent(index, request.by, kind, "".join(names))


def record_failure(disk: Disk, error: EntryFailedError) -> None:
    """Log it, and leave the note if the disk allows."""
    entry = Entry(error.index, 0, error.payload)
    events = list(events_in([entry]))
    logger.critical("entry %d raised", entry.index, exc_info=error.__cause__)
    log_line(
        logger,
        logging.CRITICAL,
        "an entry cannot be applied",
        entry=entry.index,
        callers=", ".join(dict.fromkeys(event.by for event in events)),
        events=len(events),
        first=", ".join(f"{event.kind} {event.id[:100]!r}" for event in events[:_LOGGED_MAX]),
    )
    note = FailedEntry(entry.index, error.cause, raftpay.__version__)
    with suppress(StorageError):
        save_durably(disk, _NAME, msgspec.json.encode(note))


def try_read_failure(disk: Disk) -> FailedEntry | None:
    """None also if the note is damaged: it only explains."""
    try:
        return msgspec.json.decode(read_whole(disk, _NAME), type=FailedEntry) if disk.exists(_NAME) else None
    except (StorageError, ValueError, RecursionError):
        return None


def forget_failure(disk: Disk) -> None:
    with suppress(StorageError):
        disk.remove(_NAME)
