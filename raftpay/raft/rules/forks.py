"""Keeps committed entries safe when a peer's whole disk was rolled back, which that peer cannot notice by itself.

Say n1 and n2 commit entries 4 to 200 while n3 is down. Then n2 is restored from a copy that ends with entry 3.

1. If n1 runs, its hello shows what it has committed. No node then supports a candidate whose log ends before that.
2. If n1 is down, n2 and n3 elect a leader, and commit other entries from 4 on. The log has *forked*. When n1 returns,
   both sides see that in each other's outline (outline.py). They record it durably, and ignore each other's messages.
   So each side keeps its payments until an operator decides. Neither takes payments or answers current reads.
3. If the outlines share no index, only one side may see the fork. Its next hello tells the other.

A record ends when the peer comes with a new data directory, or with a log that agrees.
"""

import logging
from collections.abc import Callable

from raftpay.log import log_line
from raftpay.raft.log import RaftLog
from raftpay.raft.messages import Hello, LogOutline
from raftpay.raft.outline import shared_indexes, term_in, try_find_fork
from raftpay.raft.rules.membership import Membership

logger = logging.getLogger("raftpay.raft")


class Forks:
    """Knows the peers whose logs have forked from this node's, and what the others have committed."""

    def __init__(self, log: RaftLog, membership: Membership, on_hello_changed: Callable[[], None]) -> None:
        self._log = log
        self._membership = membership
        self._on_hello_changed = on_hello_changed
        self._watermarks = membership.watermarks
        # For each forked peer, an index from which its log differs.
        self.peers = self._watermarks.forks()

    def met(self, hello: Hello, *, is_leader: bool) -> None:
        """Judge a peer's hello, which `Membership.met` has recorded."""
        if hello.sender in self.peers and not self._watermarks.of(hello.sender).fork_index:
            self._store(hello.sender, 0)
        if hello.outline is None:
            return
        self.compare(hello.sender, hello.outline)
        own = self._log.outline()
        if shared_indexes(own, hello.outline):
            return
        if hello.known.fork_index and hello.known.incarnation == self._log.hard_state.incarnation:
            self.record(hello.sender, hello.known.fork_index)
        elif is_leader and hello.outline.starts[-1].term == own.term and hello.last_index > own.last_index:
            self.record(hello.sender, own.starts[-1].first_index)  # This term has had another leader.

    def compare(self, peer: str, outline: LogOutline) -> None:
        own = self._log.timed_outline() if outline.committed_ns else self._log.outline()
        if (index := try_find_fork(own, outline)) is not None:
            self.record(peer, index)
        elif peer in self.peers and shared_indexes(own, outline):
            self._store(peer, 0)

    def record(self, peer: str, index: int) -> None:
        if peer not in self.peers:
            message = "the log has forked: keep all data directories, and run `raftpay doctor`"
            log_line(logger, logging.CRITICAL, message, peer=peer, index=index)
            self._store(peer, index)
            self._on_hello_changed()

    def _store(self, peer: str, index: int) -> None:
        self._watermarks.save_fork(peer, index)
        self.peers = self._watermarks.forks()

    def lacks_committed_entry(self, last_term: int, last_index: int) -> bool:
        """Return whether a log with this last entry lacks one that a peer has shown to be committed."""
        return bool(self.peers_ahead_of(last_term, last_index))

    def peers_ahead_of(self, last_term: int, last_index: int) -> list[str]:
        return sorted(
            peer
            for peer, hello in self._membership.hellos.items()
            if (outline := hello.outline) is not None
            and peer not in self.peers
            and (last_term, last_index) < (term_in(outline, outline.committed_index), outline.committed_index)
        )

    @property
    def evidence(self) -> str:
        """Tell the operator from which members this node's log differs, or return "" if from none."""
        if not self.peers:
            return ""
        forked = {peer: index for peer, index in sorted(self.peers.items()) if self._membership.is_member(peer)}
        if not forked:
            return ""
        return (
            f"From entry {min(forked.values()):,} on, {self._membership.name} has another log than {', '.join(forked)}"
        )
