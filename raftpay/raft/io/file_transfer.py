"""Transfers files between peers: snapshots, sealed history, and intact copies of data that is corrupt on one disk.

A node can ask any peer for a file by name, or for a log entry by index and term, which identify it on every node (Raft
paper 5.3). A file arrives in chunks, several in flight at once. If a peer lacks the file or is silent, the next peer is
asked. The requester verifies the file, and tells the peer if it was corrupt. `RaftNode` drives this module,
independently of the engine.
"""

import re
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Final

from raftpay.errors import CorruptionError, DiskFullError, ProtocolError, StorageError
from raftpay.raft.messages import FileChunk, FileDamaged, FileFetch
from raftpay.raft.rules.timing import Clock
from raftpay.raft.state_machine import Send, SnapshotOptions
from raftpay.storage.disk import Disk
from raftpay.storage.journal import Journal
from raftpay.storage.snapshots import FOLDER as SNAPSHOTS_FOLDER

# `RaftNode` passes these messages to `FileTransfers` instead of the engine.
FILE_MESSAGES: Final = (FileFetch, FileChunk, FileDamaged)

# The most bytes that are requested but not received yet. This allows 32 MiB/s even over a round trip of 100 ms.
WINDOW_BYTES: Final = 4 << 20
# If a peer sends no chunk for this long, the next peer is asked.
TIMEOUT_S: Final = 5.0
# The most requests that are queued for one peer. Beyond that, the oldest are dropped.
WAITING_MAX: Final = 4096
# After a pause, a sender may exceed its rate limit by this many seconds' worth of bytes, as chunks go out in bursts.
CATCH_UP_S: Final = 0.05
# No snapshot has this name. A node answers it with the names of its snapshots, and 0.5.0 as it does any unknown file.
SNAPSHOT_LIST_NAME: Final = f"{SNAPSHOTS_FOLDER}/0-0.snap"
# A node sends at most this many entries along with a requested one, so that it is not kept from its other work.
FOLLOWING_COUNT_MAX: Final = 8192
_ENTRY: Final = re.compile(r"entry/([0-9]+)-([0-9]+)")


def entry_name(index: int, term: int) -> str:
    return f"entry/{index}-{term}"


def write_chunk(disk: Disk, name: str, data: bytes, offset: int) -> None:
    """Write a downloaded chunk into a file. A chunk at offset 0 recreates the file."""
    if not offset and disk.exists(name):
        disk.remove(name)
    file = disk.open(name) if offset else disk.create(name)
    try:
        file.pwrite(data, offset)
    finally:
        file.close()


@dataclass(slots=True)
class ByteRateLimit:
    """Limits sending to a number of bytes per second."""

    bytes_s: float
    _next_s: float = float("-inf")

    def is_due(self, now_s: float) -> bool:
        return now_s >= self._next_s

    def spend(self, size_bytes: int, now_s: float) -> None:
        self._next_s = max(self._next_s, now_s - CATCH_UP_S) + size_bytes / self.bytes_s


@dataclass(slots=True, eq=False)
class Download:
    """Tracks the progress of one file that is being fetched."""

    name: str
    size_max: int
    take: Callable[[bytes, int], None]
    done: Callable[[str | None], None]
    # The peers that may still have the file. The first is being asked now.
    peers: list[str]
    # How many bytes have been received, counted from the start of the file.
    have_bytes: int = 0
    asked_bytes: int = 0
    # The size of the file, or None until the first chunk arrives.
    total_bytes: int | None = None
    # For an entry: how many later ones are wanted, within how many bytes, and the payloads of those that have come.
    following_count: int = 0
    following_bytes: int = 0
    following: tuple[bytes, ...] = ()

    @property
    def is_fully_requested(self) -> bool:
        """Return whether no more chunks can be requested now. Only one is requested until the file size is known."""
        return self.asked_bytes >= (self.have_bytes + 1 if self.total_bytes is None else self.total_bytes)

    def begin_again(self) -> None:
        self.have_bytes = self.asked_bytes = 0
        self.total_bytes = None


@dataclass(slots=True)
class FileTransfers:
    """Fetches files from peers for one node, and serves the node's own files to them."""

    journal: Journal
    # None if the node has only a journal, and no files to serve.
    disk: Disk | None
    options: SnapshotOptions
    now: Clock
    send: Send
    # Returns the members that can be asked for a file now.
    connected: Callable[[], Sequence[str]]
    # Returns whether messages can be sent to a peer, which need not be a member.
    is_reached: Callable[[str], bool] = lambda peer: True
    # Each of these is called with the name of a local file that is unreadable, or that a peer received corrupt.
    on_damaged: list[Callable[[str], None]] = field(default_factory=list)
    downloads: list[Download] = field(default_factory=list)
    heard_s: dict[str, float] = field(default_factory=dict)
    # The requests of each peer that have not been served yet, oldest first.
    waiting: dict[str, deque[FileFetch]] = field(default_factory=dict)
    # Requests from peers to which we cannot send yet, with their arrival times. A peer can send a request as soon as it
    # has accepted our hello, which is before our own connection counts as open.
    early: dict[str, deque[tuple[float, FileFetch]]] = field(default_factory=dict)
    rate: ByteRateLimit = field(init=False)

    def __post_init__(self) -> None:
        self.rate = ByteRateLimit(self.options.rate_bytes_s)

    def tick(self) -> None:
        """Retry stalled downloads with the next peer, and send the chunks that the rate limit held back."""
        if self.downloads:
            now_s = self.now()
            for download in list(self.downloads):
                is_waiting = download in self.downloads and download.asked_bytes > download.have_bytes
                if is_waiting and now_s - self.heard_s[download.peers[0]] > TIMEOUT_S:
                    self._try_next_peer(download)
            self._ask()
        if self.waiting:
            self._serve()

    def received(self, peer: str, message: FileFetch | FileChunk | FileDamaged) -> None:
        match message:
            case FileFetch() if not self.is_reached(peer):
                self.early.setdefault(peer, deque(maxlen=WAITING_MAX)).append((self.now(), message))
            case FileFetch():
                self.waiting.setdefault(peer, deque(maxlen=WAITING_MAX)).append(message)
                self._serve()
            case FileChunk():
                self._take(peer, message)
            case FileDamaged():
                self._report_damaged(message.name)

    def _report_damaged(self, name: str) -> None:
        for listener in self.on_damaged:
            listener(name)

    def reconnected(self, peer: str) -> None:
        """Restart the transfers with a peer that has reconnected, because messages in flight may be lost."""
        self.waiting.pop(peer, None)
        if peer in self.early and self.is_reached(peer):
            for asked_s, message in self.early.pop(peer):
                if self.now() - asked_s <= TIMEOUT_S:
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
        """Fetch a file from the first of `peers` that delivers it completely.

        `take` gets each chunk and its offset, and starts again at 0 when the peer changes. `done` gets the peer that
        delivered the file, or None if none did. Files longer than `size_max` are refused. `have_bytes` resumes an
        earlier fetch from the same peers.
        """
        return self.begin(Download(name, size_max, take, done, list(peers), have_bytes, have_bytes))

    def begin(self, download: Download) -> Download:
        if download.peers:
            self.downloads.append(download)
            self._ask()
        else:
            download.done(None)
        return download

    def cancel(self, downloads: Iterable[Download]) -> None:
        """Stop these downloads without calling their `done` callbacks."""
        gone = list(downloads)
        self.downloads = [download for download in self.downloads if download not in gone]

    def _ask(self) -> None:
        """Request more chunks until the window of bytes in flight is full."""
        room = WINDOW_BYTES - sum(download.asked_bytes - download.have_bytes for download in self.downloads)
        for download in self.downloads:
            while room > 0 and not download.is_fully_requested:
                if download.asked_bytes == download.have_bytes:
                    self.heard_s[download.peers[0]] = self.now()
                size = self.options.chunk_bytes
                if download.total_bytes is not None:
                    size = min(size, download.total_bytes - download.asked_bytes)
                request = FileFetch(
                    download.name, download.asked_bytes, size, download.following_count, download.following_bytes
                )
                self.send(download.peers[0], request)
                download.asked_bytes += size
                room -= size

    def _take(self, peer: str, chunk: FileChunk) -> None:
        """Store a chunk if it is the next one that a download expects. Ignore any other chunk as stale."""
        self.heard_s[peer] = self.now()
        wanted = chunk.name, peer, chunk.offset
        download = next((one for one in self.downloads if (one.name, one.peers[0], one.have_bytes) == wanted), None)
        if download is None:
            return
        end = chunk.offset + len(chunk.data)
        # Try the next peer if this one lacks the file (size 0), or if the size that it reports cannot be right.
        if not max(end, 1) <= chunk.total_bytes <= download.size_max:
            self._try_next_peer(download)
            return
        if not chunk.data and end < chunk.total_bytes:
            raise ProtocolError(f"a chunk of {len(chunk.data)} bytes at {chunk.offset} of {chunk.total_bytes}")
        try:
            download.take(chunk.data, chunk.offset)
        except DiskFullError:
            self._end(download, None)
            return
        if not chunk.offset:
            download.following = chunk.following[: download.following_count]
        download.have_bytes = end
        download.total_bytes = chunk.total_bytes
        download.asked_bytes = max(download.asked_bytes, end)
        if end == chunk.total_bytes:
            self._end(download, peer)
        self._ask()

    def _try_next_peer(self, download: Download) -> None:
        """Restart a download with the next peer, or give it up if no peer is left."""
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
        """Send requested chunks, taking the peers in turn, as far as the rate limit allows."""
        now_s = self.now()
        while self.waiting and self.rate.is_due(now_s):
            peer = next(iter(self.waiting))
            messages = self.waiting.pop(peer)
            chunk = self._chunk(messages.popleft())
            if messages:
                self.waiting[peer] = messages
            self.rate.spend(len(chunk.data) + sum(map(len, chunk.following)), now_s)
            self.send(peer, chunk)

    def _chunk(self, message: FileFetch) -> FileChunk:
        entry = _ENTRY.fullmatch(message.name)
        try:
            data, size = self._read(message) if entry is None else self._entry(message, int(entry[1]), int(entry[2]))
        except StorageError as error:
            data = b""
            size = 0
            if isinstance(error, CorruptionError):
                self._report_damaged(message.name)
        if entry is None or not size or message.offset:
            return FileChunk(message.name, message.offset, size, data)
        return FileChunk(message.name, 0, size, data, self._following(message, int(entry[1]), int(entry[2])))

    def _following(self, message: FileFetch, index: int, term: int) -> tuple[bytes, ...]:
        """Return the payloads of the entries after `index` that have its term. They end before any damaged entry."""
        count = min(message.following_count, FOLLOWING_COUNT_MAX, self.journal.last_index - index)
        bytes_max = min(message.following_bytes, WINDOW_BYTES)
        while count:
            try:
                entries = self.journal.entries(index + 1, index + count, bytes_max=bytes_max)
            except StorageError:
                count //= 2  # The damage is reported when the peer asks for that very entry.
            else:
                return tuple(entry.payload for entry in entries if entry.term == term)
        return ()

    def _entry(self, message: FileFetch, index: int, term: int) -> tuple[bytes, int]:
        journal = self.journal
        if not journal.first_index <= index <= journal.last_index or journal.term_at(index) != term:
            return b"", 0
        payload = journal.entry(index).payload
        return payload[message.offset : message.offset + message.size_bytes], len(payload)

    def _read(self, message: FileFetch) -> tuple[bytes, int]:
        if self.disk is not None and message.name == SNAPSHOT_LIST_NAME:
            names = " ".join(name for name in self.disk.list(SNAPSHOTS_FOLDER) if name.endswith(".snap")).encode()
            return names[message.offset : message.offset + message.size_bytes], len(names)
        if self.disk is None or not self.disk.exists(message.name):
            return b"", 0
        file = self.disk.open(message.name)
        try:
            size = file.size()
            return file.pread(min(message.size_bytes, max(0, size - message.offset)), message.offset), size
        finally:
            file.close()
