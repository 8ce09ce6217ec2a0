"""What each peer's disk is known to hold, so that an older copy of it is noticed. Owned by the engine.

A data directory never goes back by itself: it keeps every term in which its node has spoken, and every committed entry
that it has acknowledged. In its hello a node tells each peer how far that peer has been. A node that has been further
than its own disk says is running on an older copy, restored from a backup or a snapshot of the machine. Like an empty
disk, that copy has forgotten votes and acknowledgements, so the node takes a new incarnation and starts over as a
learner.

This knowledge is saved in the hard state whenever a leader and a follower lose touch, so it survives restarts. No
sockets, no clock, no PySyncObj.
"""

import contextlib

import msgspec

from raftpay.errors import DiskFullError
from raftpay.raft.log import RaftLog
from raftpay.raft.messages import Hello, Watermark

_decoder = msgspec.msgpack.Decoder(dict[str, Watermark])


class PeerWatermarks:
    """The promises of all peers that this node has met."""

    def __init__(self, log: RaftLog) -> None:
        self._log = log
        self._known = _decoder.decode(log.hard_state.watermarks) if log.hard_state.watermarks else {}

    def of(self, peer: str) -> Watermark:
        """How far the peer has been; all 0 if it was never met."""
        return self._known.get(peer, Watermark(0, 0, 0))

    def met(self, hello: Hello) -> None:
        """A peer has said what is on its disk."""
        if self.of(hello.sender).incarnation != hello.incarnation:
            self._known[hello.sender] = Watermark(hello.incarnation, 0, 0)
        self.note(hello.sender, term=hello.term)

    def note(self, peer: str, *, term: int = 0, index: int = 0) -> None:
        """The peer has spoken in that term, or has acknowledged that committed entry."""
        known = self._known.get(peer)
        if known is not None and (term > known.term or index > known.index):
            self._known[peer] = Watermark(known.incarnation, max(term, known.term), max(index, known.index))

    def is_broken(self, promise: Watermark) -> bool:
        """Whether this node has been further, according to a peer, than its own disk says."""
        log = self._log
        has_less = log.getCurrentTerm() < promise.term or log.journal.last_index < promise.index
        return promise.incarnation == log.hard_state.incarnation and has_less

    def save(self) -> None:
        """Save what is known. If the disk is full, only memory keeps it."""
        known = msgspec.msgpack.encode(self._known)
        if known != self._log.hard_state.watermarks:
            with contextlib.suppress(DiskFullError):
                self._log.hard_state.save_watermarks(known)
