"""How a follower gets a state that its leader's log no longer reaches back to (Raft paper 7).

The leader offers a snapshot with each heartbeat. The follower fetches it, reads which files of history belong to it,
and fetches the missing ones from any peer. What it has fetched survives reconnects and restarts. When nothing is
missing, the state is built from the snapshot, and the engine decides whether to install it. Used by the engine.
"""

import logging
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from itertools import chain
from typing import Final

from raftpay.errors import CorruptionError, DiskFullError, StorageError
from raftpay.raft.file_transfer import Download, FileTransfers, write_chunk
from raftpay.raft.messages import FileDamaged, SnapshotOffer
from raftpay.raft.state_machine import RETRY_S, StateMachine
from raftpay.raft.timing import now
from raftpay.storage.background import Steps, StepsDone
from raftpay.storage.journal_format import without_advice
from raftpay.storage.snapshots import (
    FOLDER,
    SnapshotInfo,
    SnapshotResult,
    SnapshotStore,
    StateFile,
    first_to_fetch,
    part_name,
    snapshot_name,
)

logger = logging.getLogger("raftpay.raft")

# Called on the loop with a fetched and verified snapshot, and a function that replaces the current state with it.
# Returns whether the state now covers the snapshot. Raises DiskFullError.
Install = Callable[[SnapshotInfo, Callable[[], None]], bool]

# Files fetched in parallel.
DOWNLOADS_MAX: Final = 64


def _is_snapshot(name: str) -> bool:
    return name.startswith(f"{FOLDER}/")


@dataclass(slots=True)
class _Loaded:
    """A state built from a snapshot. become: replaces the current state, which then moves to `was`."""

    become: Callable[[], object] | None = None
    was: object = None

    def take_over(self) -> None:
        assert self.become is not None
        self.was = self.become()

    def let_go(self) -> Steps:
        """Free both off the event loop: that takes as long as building one."""
        self.become = self.was = None
        yield


@dataclass(slots=True)
class SnapshotFetcher:
    """Fetches a snapshot and its files for one node. run: from storage's Background.

    offer: what is being fetched, from this leader; None for nothing. is_reading: the snapshot is here, and being read
        or loaded. lacking: files that belong to it and are still to be requested. verifying: files of history that
        have arrived and are not yet in place, by the name of their part. damaged: the peers that gave corrupt copies,
        by file name. rejected: the digest of a snapshot that had wrong books, and when to try it again.
        full_until_s: until when this node counts as full because there was no room for a fetch.
    """

    store: SnapshotStore
    machine: StateMachine
    files: FileTransfers
    run: Callable[[Steps, StepsDone], None]
    install: Install
    leader: str = ""
    offer: SnapshotOffer | None = None
    is_reading: bool = False
    downloads: list[Download] = field(default_factory=list)
    lacking: deque[StateFile] = field(default_factory=deque)
    verifying: set[str] = field(default_factory=set)
    damaged: dict[str, set[str]] = field(default_factory=dict)
    not_before_s: float = float("-inf")
    rejected: tuple[bytes, float] = (b"", float("-inf"))
    full_until_s: float = float("-inf")

    @property
    def is_out_of_space(self) -> bool:
        """The journal may have room all the same, but this node can store no entry before it has the snapshot."""
        return now() < self.full_until_s

    def offered(self, leader: str, offer: SnapshotOffer) -> None:
        """A leader offers a snapshot newer than the applied state: fetch it, unless that is already in progress."""
        digest, again_s = self.rejected
        if self.is_reading or now() < self.not_before_s or (offer.digest == digest and now() < again_s):
            return
        if self.offer is not None:
            if (self.leader, self.offer.digest) == (leader, offer.digest):
                return
            if self.leader != leader:
                self.abandon()
            else:
                # Files of history already being fetched belong to the new snapshot, too.
                obsolete = [download for download in self.downloads if _is_snapshot(download.name)]
                self.files.cancel(obsolete)
                self.downloads = [download for download in self.downloads if download not in obsolete]
                self.lacking.clear()
        self.leader, self.offer = leader, offer
        name = snapshot_name(offer.index, offer.snapshot_term)
        have = self.store.part_bytes(part_name(offer.digest))
        logger.info("fetching snapshot index=%d from=%s bytes=%d have=%d", offer.index, leader, offer.size_bytes, have)
        self._fetch(StateFile(name, offer.size_bytes, offer.digest), [leader])
        if not self.downloads:
            self._read()  # It was already complete.

    def abandon(self) -> None:
        """Stop fetching. Files fetched so far are kept for the next offer."""
        self.files.cancel(self.downloads)
        self.downloads.clear()
        self.lacking.clear()
        self.offer = None

    def remove_partial_files(self) -> None:
        """Remove what given-up fetches have left, unless it is still being read."""
        if self.offer is None and not self.is_reading and not self.downloads:
            self.store.forget(part for part in self.store.parts() if part not in self.verifying)

    # ---- fetching

    def _fetch(self, file: StateFile, peers: list[str]) -> None:
        """Fetch a file, resuming an interrupted fetch, even one from before a restart."""
        part = part_name(file.digest)
        have = self.store.part_bytes(part)
        if have >= file.size_bytes:
            self._arrived(file, peers[0])
            return

        def take(data: bytes, offset: int) -> None:
            try:
                write_chunk(self.store.disk, part, data, offset)
            except DiskFullError as error:
                self._found_no_room(error)
                raise

        def done(peer: str | None) -> None:
            self.downloads.remove(download)
            if peer is None:
                self._given_up(file)
            else:
                self._arrived(file, peer)
            self._go_on()

        download = self.files.fetch(file.name, file.size_bytes, take, done, peers=peers, have_bytes=have)
        self.downloads.append(download)

    def _go_on(self) -> None:
        """Request what is missing. When all of it has arrived, or is being written, read the snapshot."""
        others = [peer for peer in self.files.connected() if peer != self.leader]
        while self.lacking and len(self.downloads) < DOWNLOADS_MAX:
            file = self.lacking.popleft()
            peers = [peer for peer in (self.leader, *others) if peer not in self.damaged.get(file.name, ())]
            if peers:
                self._fetch(file, peers)
            else:
                self._given_up(file)
        if not self.downloads and self.offer is not None:
            if now() < self.not_before_s:
                self.offer = None  # Something was given up: start over with a later offer.
            else:
                self._read()

    def _given_up(self, file: StateFile) -> None:
        """Nobody has it, or there is no room. The next offer requests the snapshot again, a later one the other
        files.
        """
        if _is_snapshot(file.name):
            self.offer = None
            return
        logger.warning("file not fetched, will retry file=%s", file.name)
        self.damaged.pop(file.name, None)
        self.not_before_s = now() + RETRY_S

    def _arrived(self, file: StateFile, peer: str) -> None:
        """Verify a file of history and add it to the archive, while others arrive."""

        part = part_name(file.digest)

        def done(error: StorageError | None) -> None:
            self.verifying.discard(part)
            if isinstance(error, DiskFullError):
                self._wait_for_room(error)
            elif isinstance(error, CorruptionError):
                # It has been removed, and will be found missing when the snapshot is read.
                logger.warning("fetched file rejected from=%s error=%s", peer, error)
                self.damaged.setdefault(file.name, set()).add(peer)
                self.files.send(peer, FileDamaged(file.name))
            elif error is not None:
                raise error

        if not _is_snapshot(file.name):
            self.verifying.add(part)
            self.run(chain(self.store.receive_file(part, file), self.machine.take_in(waits=False)), done)

    def _found_no_room(self, error: DiskFullError) -> None:
        logger.warning("no disk space for a peer's snapshot, will retry error=%s", error)
        self.not_before_s, self.full_until_s = now() + RETRY_S, now() + 2 * RETRY_S

    def _wait_for_room(self, error: DiskFullError) -> None:
        self._found_no_room(error)
        self.abandon()

    # ---- loading

    def _read(self) -> None:
        """Read which files belong to the snapshot; if all are here, build the state."""
        offer, lacking, written, loaded = self.offer, list[StateFile](), SnapshotResult(), _Loaded()
        assert offer is not None
        self.is_reading = True

        def done(error: StorageError | None) -> None:
            self.is_reading = False
            if isinstance(error, DiskFullError):
                self._wait_for_room(error)
            elif isinstance(error, CorruptionError):
                logger.warning("fetched snapshot rejected error=%s", without_advice(error))
                if written.info is not None:
                    # Others are fetched at once: the cluster may need this node to tell whose books are right.
                    self.rejected = offer.digest, now() + RETRY_S
                else:
                    self.files.send(self.leader, FileDamaged(snapshot_name(offer.index, offer.snapshot_term)))
                self.abandon()
            elif error is not None:
                raise error
            elif written.info is not None:
                self._install(written.info, loaded)
            elif self.offer is offer:
                wanted = {part_name(digest) for digest in (offer.digest, *(file.digest for file in lacking))}
                self.store.forget(name for name in self.store.parts() if name not in wanted)
                self.lacking.extend(first_to_fetch(lacking))
                self._go_on()

        self.run(self._take_in(offer, lacking, written, loaded), done)

    def _take_in(
        self, offer: SnapshotOffer, lacking: list[StateFile], written: SnapshotResult, loaded: _Loaded
    ) -> Steps:
        part = part_name(offer.digest)
        yield from self.store.lacking(part, lacking)
        if not lacking:
            # The files first: once the snapshot is in place, a start relies on them.
            yield from self.machine.take_in()
            yield from self.store.receive(part, offer.index, offer.snapshot_term, written)
            yield from self._load(written, loaded)

    def _load(self, written: SnapshotResult, loaded: _Loaded) -> Steps:
        """Build the state from the snapshot."""
        info = written.info
        assert info is not None
        try:
            loaded.become = self.machine.load(self.store.chunks(info))
        except CorruptionError:
            # Its author had wrong books in memory. Its peers will find out, and another leader will offer its own.
            # A power loss must not bring it back: the next start would take it for this node's own, and refuse.
            self.store.forget([info.name])
            self.store.disk.fsync_folder(FOLDER)
            raise
        except Exception as error:
            # Fetching it again would not help: it is what its author wrote, and this node cannot load it.
            raise StorageError(f"the snapshot of entry {info.index} could not be restored: {error}") from error
        yield

    def _install(self, info: SnapshotInfo, loaded: _Loaded) -> None:
        self.abandon()
        try:
            is_installed = self.install(info, loaded.take_over)
        except DiskFullError as error:
            is_installed = False
            self._found_no_room(error)
        if is_installed:
            self.store.forget(self.store.adopt(info))
            self.full_until_s = float("-inf")
        self.run(loaded.let_go(), lambda _: None)
