"""Connects a node to its peers only to exchange files, because a damaged file keeps it from starting.

The node introduces itself truthfully, but ignores all messages of Raft, so it neither votes nor acknowledges anything.
To its peers it looks like a node that is paused. It serves its own files too, so two such nodes can repair each other.
"""

import asyncio
from collections.abc import Callable

from raftpay.raft.io.file_transfer import FILE_MESSAGES, FileTransfers
from raftpay.raft.io.transport import PeerEvents, PeerNetwork
from raftpay.raft.log import RaftLog
from raftpay.raft.messages import Message
from raftpay.raft.options import RaftOptions
from raftpay.raft.rules.membership import Membership
from raftpay.raft.state_machine import SnapshotOptions
from raftpay.storage.background import pause
from raftpay.storage.disk import Disk

_TICK_S = 0.02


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
        membership = Membership(options, log, now)
        self.addresses = membership.addresses(0)
        # The peers to which a connection is open, and those of them that `next_peer` has not returned since it opened.
        self._reached: set[str] = set()
        self._new: list[str] = []
        events = PeerEvents(
            hello=membership.hello,
            hello_received=lambda hello: self._files.reconnected(hello.sender),
            received=self._received,
            receiving=_ignore,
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
            lambda: sorted(self._reached),
            self._reached.__contains__,
        )

    async def start(self) -> None:
        """Listen and dial. Raises ConfigError if the peer port is not available."""
        self._links.set_peers(self.addresses)
        await self._links.start()

    async def stop(self) -> None:
        await self._links.stop()

    async def next_peer(self, gives_up: Callable[[], bool]) -> str | None:
        """Wait for a peer that has newly connected. Return None once `gives_up()` is true."""
        await self._serve_until(lambda: bool(self._new) or gives_up())
        return self._new.pop(0) if self._new else None

    async def fetch(self, peer: str, name: str, size_max: int, take: Callable[[bytes, int], None]) -> bool:
        """Fetch a file as `FileTransfers.fetch` does, and return whether the peer has delivered all of it."""
        senders: list[str | None] = []
        self._files.fetch(name, size_max, take, senders.append, peers=[peer])
        await self._serve_until(lambda: bool(senders))
        return senders[0] is not None

    async def _serve_until(self, is_over: Callable[[], bool]) -> None:
        while not is_over():
            await pause(_TICK_S)
            self._files.tick()

    def _connected(self, peer: str) -> None:
        self._reached.add(peer)
        if peer not in self._new:
            self._new.append(peer)
        self._files.reconnected(peer)

    def _received(self, peer: str, message: Message) -> None:
        if isinstance(message, FILE_MESSAGES):
            self._files.received(peer, message)


def _ignore(_peer: str) -> None:
    """Do nothing, because only Raft needs to know of this event."""
