"""Connects a node to its peers only to exchange files, because a damaged file keeps it from starting.

The node introduces itself truthfully, but ignores all messages of Raft, so it neither votes nor acknowledges anything.
To its peers it looks like a node that is paused. It serves its files and entries, so such nodes can repair each other.
"""

import asyncio
import re
from collections.abc import Callable

from raftpay.raft.io.file_transfer import (
    FILE_MESSAGES,
    SNAPSHOT_LIST_NAME,
    TIMEOUT_S,
    Download,
    FileTransfers,
    entry_name,
)
from raftpay.raft.io.transport import PeerEvents, PeerNetwork
from raftpay.raft.log import RaftLog
from raftpay.raft.messages import Hello, LogOutline, Message
from raftpay.raft.options import RaftOptions
from raftpay.raft.outline import try_find_fork
from raftpay.raft.rules.membership import Membership
from raftpay.raft.state_machine import SnapshotOptions
from raftpay.storage.disk import Disk
from raftpay.storage.journal_salvage import EntryId

_TICK_S = 0.02
_LIST_BYTES_MAX = 1 << 20
# The engine adds a byte to each payload, so the limit on an entry needs some slack.
_ENTRY_SLACK_BYTES = 1024
_SNAPSHOT = re.compile(rb"([0-9]{1,20})-([0-9]{1,20})\.snap")


class FilePeer:
    """A member of the cluster that does nothing but fetch and serve files."""

    def __init__(
        self,
        options: RaftOptions,
        log: RaftLog,
        disk: Disk,
        transfers: SnapshotOptions,
        links: Callable[[RaftOptions, PeerEvents], PeerNetwork],
    ) -> None:
        now = asyncio.get_running_loop().time
        self._membership = membership = Membership(options, log, now)
        self._entry_bytes_max = options.entry_bytes_max
        self.addresses = membership.addresses(0)
        # The peers to which a connection is open, or ever was.
        self._reached: set[str] = set()
        self.ever_reached: set[str] = set()
        # The peers that have sent a message of Raft, and so are not under repair themselves.
        self._running: set[str] = set()
        # The peers that have let a request time out. They are not asked until they are heard again.
        self._silent: set[str] = set()
        # The peers whose committed log differs (rules/forks.py). Their files would erase this node's payments.
        self.forked: set[str] = set()
        # The outlines of the intact parts of this node's log.
        self.outlines: list[LogOutline] = []
        self._hellos: dict[str, Hello] = {}
        self._woken = asyncio.Event()
        events = PeerEvents(
            hello=membership.hello,
            hello_received=self._hello_received,
            received=self._received,
            receiving=self._receiving,
            connected=self._connected,
            disconnected=self._reached.discard,
            hung_up=_ignore,
        )
        self._links = links(options, events)
        self._files: FileTransfers = FileTransfers(
            log.journal,
            disk,
            transfers,
            now,
            self._links.send,
            lambda: self.reached,
            self._reached.__contains__,
        )

    async def start(self) -> None:
        """Listen and dial. Raises ConfigError if the peer port is not available."""
        self._links.set_peers(self.addresses)
        await self._links.start()

    async def stop(self) -> None:
        await self._links.stop()

    @property
    def reached(self) -> list[str]:
        return sorted(self._reached - self._silent - self.forked)

    @property
    def are_all_running(self) -> bool:
        return self.addresses.keys() <= self._reached & self._running

    @property
    def is_old_copy(self) -> bool:
        """Return whether a peer has seen more on this node's disk than it holds."""
        return any(self._membership.watermarks.shows_rollback(hello.known) for hello in self._hellos.values())

    def term_of(self, peer: str) -> int:
        """Return the term in which a peer that has sent something was when it connected."""
        return self._hellos[peer].term

    async def wait_for_news(self, timeout_s: float) -> None:
        """Serve the peers until one connects or turns out to run, but no longer than this."""
        before = (self.reached, len(self._running))
        loop = asyncio.get_running_loop()
        end_s = loop.time() + timeout_s
        await self._serve_until(lambda: (self.reached, len(self._running)) != before or loop.time() > end_s)

    async def fetch(self, peer: str, name: str, size_max: int, take: Callable[[bytes, int], None]) -> bool:
        """Fetch a file as `FileTransfers.fetch` does, and return whether the peer has delivered all of it."""
        return await self._try_download(peer, name, size_max, take, 0) is not None

    async def read_entries(self, peer: str, first: EntryId, count: int) -> list[bytes]:
        """Return the payloads of at most `count` entries of one term, or [] if the peer has not delivered the first."""
        return await self._read(peer, entry_name(*first), self._entry_bytes_max + _ENTRY_SLACK_BYTES, count - 1)

    async def _read(self, peer: str, name: str, size_max: int, following_count: int) -> list[bytes]:
        data = bytearray()

        def take(chunk: bytes, offset: int) -> None:
            data[offset:] = chunk

        download = await self._try_download(peer, name, size_max, take, following_count)
        return [] if download is None else [bytes(data), *download.following]

    async def _try_download(
        self, peer: str, name: str, size_max: int, take: Callable[[bytes, int], None], following_count: int
    ) -> Download | None:
        senders: list[str | None] = []
        download = Download(name, size_max, take, senders.append, [peer] if peer in self.reached else [])
        download.following_count = following_count
        download.following_bytes = self._entry_bytes_max
        self._files.begin(download)
        await self._serve_until(lambda: bool(senders))
        if peer in self._reached and self._files.now() - self._files.heard_s.get(peer, 0.0) > TIMEOUT_S:
            self._silent.add(peer)
        return None if senders[0] is None or peer in self.forked else download

    async def list_snapshots(self, peer: str) -> list[EntryId]:
        """Return the last entry of each snapshot that the peer has, intact or not."""
        names = b"".join(await self._read(peer, SNAPSHOT_LIST_NAME, _LIST_BYTES_MAX, 0))
        return [EntryId(int(index), int(term)) for index, term in _SNAPSHOT.findall(names)]

    async def _serve_until(self, is_over: Callable[[], bool]) -> None:
        while not is_over():
            timer = asyncio.get_running_loop().call_later(_TICK_S, self._woken.set)
            await self._woken.wait()
            self._woken.clear()
            timer.cancel()
            self._files.tick()

    def _hello_received(self, hello: Hello) -> None:
        self._hellos[hello.sender] = hello
        if self._has_forked(hello):
            self.forked.add(hello.sender)
        self._running.discard(hello.sender)
        self._silent.discard(hello.sender)
        self._files.reconnected(hello.sender)

    def _has_forked(self, hello: Hello) -> bool:
        known = self._membership.watermarks.of(hello.sender)
        if known.fork_index and known.incarnation == hello.incarnation:
            return True
        return hello.outline is not None and any(try_find_fork(own, hello.outline) for own in self.outlines)

    def _connected(self, peer: str) -> None:
        self._reached.add(peer)
        self.ever_reached.add(peer)
        self._files.reconnected(peer)

    def _receiving(self, peer: str) -> None:
        """Keep waiting for a long reply that is arriving over a slow link."""
        self._files.heard_s[peer] = self._files.now()

    def _received(self, peer: str, message: Message) -> None:
        self._silent.discard(peer)
        if isinstance(message, FILE_MESSAGES):
            self._files.received(peer, message)
            self._woken.set()
        else:
            self._running.add(peer)


def _ignore(_peer: str) -> None:
    """Do nothing, because only Raft needs to know of this event."""
