"""Between the log and the books: applies committed commands to the ledger.

A log entry is a version byte and a msgpack `Command` (built in server/requests.py). Every node, including the leader,
decodes and applies what is in the log. This module has no sockets, clocks or files. `raft` knows `LedgerStateMachine` only as a
`StateMachine`.
"""

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import chain
from typing import TYPE_CHECKING, Final

import msgspec

from raftpay.errors import CorruptionError, FormatVersionError
from raftpay.history.archive import Archive
from raftpay.ledger import Ledger, Results
from raftpay.ledger.command_codec import read_command
from raftpay.ledger.slices import DiskJob, Slices
from raftpay.ledger.snapshot.messages import LedgerSnapshotVersionError
from raftpay.ledger.snapshot.writer import LedgerSnapshot
from raftpay.ledger.types import COMMAND_VERSION as COMMAND_VERSION  # node and simulator know only the machine
from raftpay.ledger.types import COMMAND_VERSION_MIN as COMMAND_VERSION_MIN
from raftpay.ledger.types import (
    Command,
)
from raftpay.replica.epochs import Epoch, advance
from raftpay.storage.snapshots import StateFile

if TYPE_CHECKING:
    from raftpay.native.applying import TransferCommand

_DONE: Final = object()
_SECOND: Final = 10**9
# Those of a long block of the log.
_SAMPLES_MAX: Final = 3600
_FIRST_EPOCH: Final = Epoch()
# Before the image of the ledger, which never begins like this, and then the length of the epoch's record. The first
# epoch is not written.
_EPOCH_MARK: Final = b"\xff\xff\xff\xff"


class ReplicaSnapshot:
    """An image of epoch and ledger, and the immutable files of sealed history that belong to it."""

    def __init__(self, ledger: LedgerSnapshot, epoch: Epoch, files: Sequence[StateFile] = ()) -> None:
        record = msgspec.msgpack.encode(epoch)
        head = [] if epoch == _FIRST_EPOCH else [_EPOCH_MARK + len(record).to_bytes(4, "little") + record]
        self.files, self.release = files, ledger.release
        self.chunks: Callable[[], Iterator[bytes]] = lambda: chain(head, ledger.chunks())


def _split(chunks: Iterable[bytes]) -> tuple[Epoch, Iterable[bytes]]:
    """The epoch in an image, and the image of the ledger."""
    stream = iter(chunks)

    def at_least(found: bytes, size: int) -> bytes:
        while len(found) < size and (more := next(stream, b"")):
            found += more
        return found

    found = at_least(b"", 8)
    if found[:4] != _EPOCH_MARK:
        return _FIRST_EPOCH, chain([found], stream)
    end = 8 + int.from_bytes(found[4:8], "little")
    found = at_least(found, end)
    return msgspec.msgpack.decode(found[8:end], type=Epoch), chain([found[end:]], stream)


class LedgerStateMachine:
    """The replicated state machine: applies the log's commands to a ledger, one after another.

    archive: has the rows that the ledger no longer keeps in memory; None if it keeps them all.
    epoch: of the books. While they are closed, commands are not carried out.
    on_applied: each is called after each command. on_loaded: called when a loaded state has taken over.
    on_job: called with a job of `prepare`. If it runs the job, nothing may be prepared until that is done.
    must_wait: asked before an entry is prepared. If it says True, it has paused applying.
    on_sample: called after the first command in each second of the ledger's time, and so after the same entries on all
        nodes, with the entry's index, a digest of part of the ledger, and how many such digests cover all of it.
    """

    def __init__(self, ledger: Ledger, archive: Archive | None = None) -> None:
        self._ledger, self._archive = ledger, archive
        self.epoch = _FIRST_EPOCH
        self.on_applied: list[Callable[[], None]] = []
        self.on_loaded: Callable[[], None] = lambda: None
        self.on_job: Callable[[DiskJob], None] = lambda job: None
        self.must_wait: Callable[[], bool] = lambda: False
        self.on_sample: Callable[[int, int, int], None] | None = None
        # The latest samples, by the index of their entries; in a standby that of the log that it follows.
        self.samples: deque[tuple[int, int]] = deque(maxlen=_SAMPLES_MAX)
        # The entry being prepared: its index, its command, and the remaining work.
        self._next: tuple[int, Command | TransferCommand, Slices[None]] | None = None

    def prepare(self, index: int, payload: bytes) -> bool:
        """Do part of the reading that must precede the next entry. Returns True when the entry can be applied in one
        go.

        Raises like `apply`.
        """
        if self._next is None or self._next[0] != index:
            if self.must_wait():
                return False
            _, carried_out = advance(self.epoch, payload)
            if carried_out is None:
                return True
            command = self._decode(index, carried_out)
            self._next = index, command, self._ledger.prepare(command)
        step = next(self._next[2], _DONE)
        if isinstance(step, DiskJob):
            self.on_job(step)
        return step is _DONE

    def apply(self, index: int, payload: bytes) -> list[Results]:
        """Apply the command of the entry at that index and return its results, one per request; none if the entry has
        no effect, because the books are closed or another epoch has begun.

        Raises FormatVersionError or CorruptionError for a payload that this release cannot have written. The node must
        then stop: skipping an entry would make its books differ from those of the other nodes.
        """
        prepared, self._next = self._next, None
        self.epoch, carried_out = advance(self.epoch, payload)
        if carried_out is None:
            return []
        command = prepared[1] if prepared is not None and prepared[0] == index else self._decode(index, carried_out)
        second = self._ledger.time // _SECOND
        results = self._ledger.apply(command, version=carried_out[0])
        if self.on_sample is not None and self._ledger.time // _SECOND > second:
            sample, epoch = self._ledger.sample(), self.epoch
            self.samples.append((index if epoch.is_open or epoch.successor else epoch.index, sample))
            self.on_sample(index, sample, self._ledger.sample_turns)
        for tell in self.on_applied:
            tell()
        return results

    def _decode(self, index: int, payload: bytes) -> "Command | TransferCommand":
        if not payload or not COMMAND_VERSION_MIN <= payload[0] <= COMMAND_VERSION:
            found = f"version {payload[0]}" if payload else "no version (it is empty)"
            raise FormatVersionError(
                f"log entry {index}: the command has {found}, this release knows versions {COMMAND_VERSION_MIN} to "
                f"{COMMAND_VERSION}; the node stops rather than skip it. Run the release that wrote it on this node"
            )
        try:
            return read_command(payload)
        except (ValueError, RecursionError) as error:  # ValueError: msgspec's errors and UnicodeDecodeError
            raise CorruptionError(
                f"log entry {index}: the command of version {payload[0]} ({len(payload)} bytes) cannot be decoded "
                f"({error}); the node stops rather than skip it. Refill it from its peers with `raftpay node rebuild`"
            ) from error

    def snapshot(self) -> "ReplicaSnapshot":
        """The state after the last applied entry, to be serialised while later ones are applied."""
        files = () if self._archive is None else self._archive.state_files
        return ReplicaSnapshot(self._ledger.snapshot(), self.epoch, files)

    def take_in(self, *, waits: bool = True) -> Iterator[None]:
        """Register fetched files of the state, before `load`. May run off the event loop."""
        return iter(()) if self._archive is None else self._archive.take_in_fetched(waits=waits)

    def load(self, chunks: Iterable[bytes]) -> Callable[[], object]:
        """Build the state from the chunks of an image. Changes nothing; may run off the event loop.

        Call the function that it returns on the event loop: it switches to that state and returns the old one. Raises
        FormatVersionError or CorruptionError.
        """
        if self._archive is not None:
            self._archive.store.rest()  # All fetched files have been read.
        try:
            epoch, ledger = _split(chunks)
            become = self._ledger.load(ledger)
        except LedgerSnapshotVersionError as error:
            raise FormatVersionError(f"snapshot: {error}. Run the release that wrote it on this node") from error
        except (ValueError, RecursionError) as error:  # ValueError: msgspec's errors and UnicodeDecodeError
            raise CorruptionError(f"snapshot: {error}. It is not used; use an older one or a peer's") from error

        def begin() -> object:
            self.epoch, was = epoch, become()
            self.on_loaded()
            return was

        return begin
