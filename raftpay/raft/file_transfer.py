"""Exchanges files between peers: snapshots, sealed history, and intact copies of what is corrupt on one disk.

A node asks any other for a file by name, or for a log entry by index and term, which is the same wherever it exists
(Raft paper 5.3). Votes, terms and acknowledgements are not involved. A file comes in chunks, several in flight at once;
if a peer does not have it or is silent, the next one is asked. The requester verifies what arrives, and tells the peer
if it was corrupt. Driven by node.py.
"""

import re
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Final

from raftpay.errors import CorruptionError, DiskFullError, ProtocolError, StorageError
from raftpay.raft.messages import FileChunk, FileDamaged, FileFetch
from raftpay.raft.state_machine import Send, SnapshotOptions
from raftpay.raft.timing import now
from raftpay.storage.disk import Disk
from raftpay.storage.journal import Journal

# Messages for `FileTransfers`; all others are for the engine.
FILE_MESSAGES: Final = (FileFetch, FileChunk, FileDamaged)

# In flight to one node: 32 MiB/s over a round trip of 100 ms need 3.2 MiB.
WINDOW_BYTES: Final = 4 << 20
# If a peer sends no chunk for so long, the next one is asked.
TIMEOUT_S: Final = 5.0
# Requests queued per peer; a well-behaved one sends fewer. The oldest are dropped.
WAITING_MAX: Final = 4096
# Unused time that may be made up for later: chunks are sent only now and then.
CATCH_UP_S: Final = 0.05
_ENTRY: Final = re.compile(r"entry/([0-9]+)-([0-9]+)")


def entry_name(index: int, term: int) -> str:
    return f"entry/{index}-{term}"


def write_chunk(disk: Disk, name: str, data: bytes, offset: int) -> None:
    """Write a chunk into a file. The first one starts it anew."""
    if not offset and disk.exists(name):
        disk.remove(name)
    file = disk.open(name) if offset else disk.create(name)
    try:
        file.pwrite(data, offset)
    finally:
        file.close()


@dataclass(slots=True)
class ByteRateLimit:
    """A limit in bytes per second."""

    bytes_s: float
    _next_s: float = float("-inf")

    def is_due(self, now_s: float) -> bool:
        return now_s >= self._next_s

    def spend(self, size_bytes: int, now_s: float) -> None:
        self._next_s = max(self._next_s, now_s - CATCH_UP_S) + size_bytes / self.bytes_s


@dataclass(slots=True, eq=False)
class Download:
    """A file being fetched. peers: those left to ask; the first is being asked.

    have_bytes: received so far, from the beginning. asked_bytes: requested so far. total_bytes: None until known.
    """

    name: str
    size_max: int
    take: Callable[[bytes, int], None]
    done: Callable[[str | None], None]
    peers: list[str]
    have_bytes: int = 0
    asked_bytes: int = 0
    total_bytes: int | None = None

    @property
    def is_asked(self) -> bool:
        """Whether nothing more can be requested now: the first chunk tells how many there are."""
        return self.asked_bytes >= (self.have_bytes + 1 if self.total_bytes is None else self.total_bytes)

    def begin_again(self) -> None:
        self.have_bytes = self.asked_bytes = 0
        self.total_bytes = None


@dataclass(slots=True)
class FileTransfers:
    """The files that one node fetches and serves. disk: None if there is only a journal. connected: peers that can be
    asked now.

    is_reached: whether messages to a peer are sent; it need not be a member.
    on_damaged: called with the name of a local file that is unreadable, or arrived corrupt at a peer.
    """

    journal: Journal
    disk: Disk | None
    options: SnapshotOptions
    send: Send
    connected: Callable[[], Sequence[str]]
    is_reached: Callable[[str], bool] = lambda peer: True
    on_damaged: Callable[[str], None] = lambda name: None
    downloads: list[Download] = field(default_factory=list)
    heard_s: dict[str, float] = field(default_factory=dict)
    # Requests of each peer not yet served, in order.
    waiting: dict[str, deque[FileFetch]] = field(default_factory=dict)
    # Requests that came while the way back was closed, and when. A peer asks as soon as it has accepted our call, which
    # may be before we learn that it has.
    early: dict[str, deque[tuple[float, FileFetch]]] = field(default_factory=dict)
    rate: ByteRateLimit = field(init=False)

    def __post_init__(self) -> None:
        self.rate = ByteRateLimit(self.options.rate_bytes_s)

    def tick(self) -> None:
        """Ask the next peer if one is silent, and send what the rate limit held back."""
        if self.downloads:
            now_s = now()
            for download in list(self.downloads):
                is_waiting = download in self.downloads and download.asked_bytes > download.have_bytes
                if is_waiting and now_s - self.heard_s[download.peers[0]] > TIMEOUT_S:
                    self._pass_on(download)
            self._ask()
        if self.waiting:
            self._serve()

    def received(self, peer: str, message: FileFetch | FileChunk | FileDamaged) -> None:
        match message:
            case FileFetch() if not self.is_reached(peer):
                self.early.setdefault(peer, deque(maxlen=WAITING_MAX)).append((now(), message))
            case FileFetch():
                self.waiting.setdefault(peer, deque(maxlen=WAITING_MAX)).append(message)
                self._serve()
            case FileChunk():
                self._take(peer, message)
            case FileDamaged():
                self.on_damaged(message.name)

    def reconnected(self, peer: str) -> None:
        """Whatever was in flight to or from the peer may be lost."""
        self.waiting.pop(peer, None)
        if peer in self.early and self.is_reached(peer):
            for asked_s, message in self.early.pop(peer):
                if now() - asked_s <= TIMEOUT_S:
                    self.received(peer, message)
        for download in self.downloads:
            if download.peers[0] == peer:
                download.asked_bytes = download.have_bytes

    # ---- requesting

    def fetch(
        self,
        name: str,
        size_max: int,
        take: Callable[[bytes, int], None],
        done: Callable[[str | None], None],
        *,
        peers: Iterable[str],
        have_bytes: int = 0,
    ) -> Download:
        """Fetch a file from the first of the peers that delivers it completely.

        take: gets each chunk and its offset; starts over at 0 with another peer. done: called with that peer, or None
            if no peer has it. size_max: longer files are refused. have_bytes: left from an earlier fetch from these
            peers.
        """
        download = Download(name, size_max, take, done, list(peers), have_bytes, have_bytes)
        if download.peers:
            self.downloads.append(download)
            self._ask()
        else:
            done(None)
        return download

    def cancel(self, downloads: Iterable[Download]) -> None:
        """`done` is not called."""
        gone = list(downloads)
        self.downloads = [download for download in self.downloads if download not in gone]

    def _ask(self) -> None:
        """Request as much as may be in flight."""
        room = WINDOW_BYTES - sum(download.asked_bytes - download.have_bytes for download in self.downloads)
        for download in self.downloads:
            while room > 0 and not download.is_asked:
                if download.asked_bytes == download.have_bytes:
                    self.heard_s[download.peers[0]] = now()
                size = self.options.chunk_bytes
                if download.total_bytes is not None:
                    size = min(size, download.total_bytes - download.asked_bytes)
                self.send(download.peers[0], FileFetch(download.name, download.asked_bytes, size))
                download.asked_bytes += size
                room -= size

    def _take(self, peer: str, chunk: FileChunk) -> None:
        """Take the next chunk of a download; ignore any other, which came late."""
        self.heard_s[peer] = now()
        wanted = chunk.name, peer, chunk.offset
        download = next((one for one in self.downloads if (one.name, one.peers[0], one.have_bytes) == wanted), None)
        if download is None:
            return
        end = chunk.offset + len(chunk.data)
        # The file may have been replaced by a shorter one: then the peer has nothing at this offset.
        if not max(end, 1) <= chunk.total_bytes <= download.size_max:
            self._pass_on(download)
            return
        if not chunk.data and end < chunk.total_bytes:
            raise ProtocolError(f"a chunk of {len(chunk.data)} bytes at {chunk.offset} of {chunk.total_bytes}")
        try:
            download.take(chunk.data, chunk.offset)
        except DiskFullError:
            self._end(download, None)
            return
        download.have_bytes, download.total_bytes = end, chunk.total_bytes
        download.asked_bytes = max(download.asked_bytes, end)
        if end == chunk.total_bytes:
            self._end(download, peer)
        self._ask()

    def _pass_on(self, download: Download) -> None:
        """Start over with the next peer."""
        del download.peers[0]
        download.begin_again()
        if not download.peers:
            self._end(download, None)
        self._ask()

    def _end(self, download: Download, peer: str | None) -> None:
        self.downloads.remove(download)
        download.done(peer)

    # ---- serving

    def _serve(self) -> None:
        """Send requested chunks as far as the rate allows, to one peer after another."""
        now_s = now()
        while self.waiting and self.rate.is_due(now_s):
            peer = next(iter(self.waiting))
            messages = self.waiting.pop(peer)
            chunk = self._chunk(messages.popleft())
            if messages:
                self.waiting[peer] = messages
            self.rate.spend(len(chunk.data), now_s)
            self.send(peer, chunk)

    def _chunk(self, message: FileFetch) -> FileChunk:
        entry = _ENTRY.fullmatch(message.name)
        try:
            data, size = self._read(message) if entry is None else self._entry(message, int(entry[1]), int(entry[2]))
        except StorageError as error:
            data, size = b"", 0
            if isinstance(error, CorruptionError):
                self.on_damaged(message.name)
        return FileChunk(message.name, message.offset, size, data)

    def _entry(self, message: FileFetch, index: int, term: int) -> tuple[bytes, int]:
        journal = self.journal
        if not journal.first_index <= index <= journal.last_index or journal.term_at(index) != term:
            return b"", 0
        payload = journal.entry(index).payload
        return payload[message.offset : message.offset + message.size_bytes], len(payload)

    def _read(self, message: FileFetch) -> tuple[bytes, int]:
        if self.disk is None or not self.disk.exists(message.name):
            return b"", 0
        file = self.disk.open(message.name)
        try:
            size = file.size()
            return file.pread(min(message.size_bytes, max(0, size - message.offset)), message.offset), size
        finally:
            file.close()
