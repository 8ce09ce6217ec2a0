"""The interface of the state machine that a node is given, including what it takes to compact the log.

Also the sizes and times of its snapshots.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Final, Protocol

from raftpay.raft.messages import Message
from raftpay.storage.background import BackgroundWorker, Steps
from raftpay.storage.snapshots import SnapshotStore, StateFile

# After a full disk.
RETRY_S: Final = 5.0

# Sends to a connected peer.
Send = Callable[[str, Message], None]


class StateSnapshot(Protocol):
    """The state at one moment, frozen. files: immutable files in the data directory that belong to it."""

    @property
    def files(self) -> Sequence[StateFile]: ...

    def chunks(self) -> Iterator[bytes]:
        """The rest of the state, encoded while the machine continues. Called once, perhaps in another thread."""
        ...

    def release(self) -> None:
        """The image is no longer needed: the next one may reuse its memory, and is then taken sooner."""
        ...


class EntryConsumer(Protocol):
    """Applies the log's entries one after another, with the same result on every node."""

    def prepare(self, index: int, payload: bytes) -> bool:
        """Do part of the preparation for the next entry. Returns True when the entry can be applied in one go."""
        ...

    def apply(self, index: int, payload: bytes) -> object:
        """Apply one committed entry; the result goes to its proposer. Must not raise: that stops the node."""
        ...


class StateMachine(EntryConsumer, Protocol):
    """A machine whose state can be taken and replaced, so that the log can be compacted."""

    def snapshot(self) -> StateSnapshot:
        """The current state. Takes milliseconds, during which the loop waits."""
        ...

    def take_in(self, *, waits: bool = True) -> Steps:
        """Register files of a state that were fetched. Runs off the event loop, while the machine continues.

        waits: for all of them. Otherwise some may be left to a later call.
        """
        ...

    def load(self, chunks: Iterable[bytes]) -> Callable[[], object]:
        """Build the state of an image; runs off the event loop, while the machine continues. An exception stops the
        node.

        The returned function is called on the loop: it replaces the current state with the new one, and returns the old
        one, because freeing that also takes long.
        """
        ...


@dataclass(frozen=True, slots=True, kw_only=True)
class SnapshotOptions:
    """log_bytes_max: a snapshot is taken when the journal has grown by this much since the last one, and by half of
    that snapshot's size: with many accounts, snapshots would otherwise write more than all transfers.
    entry_bytes: each entry counts as so much longer there, because many small ones take longer to apply again.
    tail_bytes: how much log is always kept, for followers that lag a little.
    chunk_bytes: in one message. rate_bytes_s: what a node sends to all its peers together.
    pin_log_bytes_max: a snapshot that a follower is fetching is kept, with the log after it, up to this much log.
    """

    log_bytes_max: int = 24 << 20
    entry_bytes: int = 0
    tail_bytes: int = 16 << 20
    chunk_bytes: int = 256 << 10
    rate_bytes_s: int = 32 << 20
    pin_log_bytes_max: int = 1 << 30
    # After so long without an offer no follower needs it any more.
    pin_timeout_s: float = 10.0


@dataclass(frozen=True, slots=True)
class SnapshotParts:
    """What a node needs to take and install snapshots. machine: restored from the store's newest (catch_up.restore)."""

    store: SnapshotStore
    machine: StateMachine
    background: BackgroundWorker
    options: SnapshotOptions = field(default_factory=SnapshotOptions)
