"""PySyncObj behind names of our own: the only file that uses its private ones.

PySyncObj holds a node's role, term, vote, commit index and last applied index. It stands for election, votes, starts a
leadership with a no-op, and ends it when no majority answers. The plain objects beside it decide when, and replace the
rules that it breaks; engine.py combines them.

Importing this module replaces PySyncObj's pickle and journal for the whole process. tests/raft/test_pysyncobj_state.py pins
the version that this was written for. S.. refer to the defects listed in docs/internals/raft.md; line numbers are those
of syncobj.py in PySyncObj 0.3.17.
"""

from collections.abc import Callable, Iterable
from operator import attrgetter
from typing import Any, Final

from pysyncobj import SyncObj, SyncObjConf, syncobj
from pysyncobj.node import Node
from pysyncobj.transport import Transport

from raftpay.errors import EngineStoppedError
from raftpay.raft.log import RaftLog
from raftpay.raft.messages import Outgoing, RequestVote, Vote
from raftpay.raft.options import RaftOptions
from raftpay.raft.timing import now

PYSYNCOBJ_VERSION: Final = "0.3.17"

FOLLOWER: Final = 0
CANDIDATE: Final = 1
LEADER: Final = 2


# ---- replacements for its own parts


class _PickleRefused:
    """Replaces the pickle module in syncobj.py: our entries and messages are never pickled or unpickled."""

    def __getattr__(self, name: str) -> Any:  # Any: replaces a module
        raise EngineStoppedError(f"the engine tried to use pickle.{name}, which raftpay does not allow")


def _journal_as_given(journal: Any) -> Any:  # Any: PySyncObj's configuration is untyped
    return journal


# The constructor calls createJournal(conf.journalFile) (line 166), the only way to pass a journal of one's own.
syncobj.createJournal = _journal_as_given
# Anyone who reaches a port that unpickles can run code; membership and version commands are pickled too (line 1423).
syncobj.pickle = _PickleRefused()


def _configuration(options: RaftOptions, log: RaftLog, on_role: Callable[[int], None]) -> SyncObjConf:
    """PySyncObj's settings: everything that it would do by itself is off."""
    return SyncObjConf(
        autoTick=False,
        raftMinTimeout=options.election_timeout_min_s,
        raftMaxTimeout=options.election_timeout_max_s,
        appendEntriesPeriod=options.heartbeat_s,
        connectionTimeout=options.election_timeout_max_s,
        # S19: a command must not wait for a leader for an unknown time.
        commandsWaitLeader=False,
        appendEntriesUseBatch=True,
        dynamicMembershipChange=False,
        journalFile=log,
        # Stock's dumps and compaction are never used (S4, S5, S14, S21, S22, D4-D8): snapshots.py replaces them.
        fullDumpFile=None,
        useFork=False,
        logCompactionMinEntries=2**62,
        logCompactionMinTime=2**62,
        onStateChanged=lambda _before, role: on_role(role),
    )


class _NoPoller:
    """Replaces PySyncObj's poller: the transport's sockets belong to the loop."""

    def poll(self, _timeout_s: float) -> None:
        return


class _Sent(Transport):  # type: ignore[misc]  # PySyncObj ships no types
    """Replaces PySyncObj's transport: keeps the messages that it sends until they are taken."""

    def __init__(self, engine: SyncObj) -> None:
        super().__init__(engine, None, [])
        self._messages: Outgoing = []

    def take(self) -> Outgoing:
        """PySyncObj asks for votes in the order of a set, which differs between processes."""
        messages, self._messages = self._messages, []
        return sorted(messages, key=lambda message: message[0])

    def send(self, node: Node, message: dict[str, Any]) -> bool:  # Any: PySyncObj's message dicts
        kind = message["type"]
        if kind == "request_vote":
            request = RequestVote(message["term"], message["last_log_index"], message["last_log_term"])
            self._messages.append((node.id, request))
        elif kind == "response_vote":
            self._messages.append((node.id, Vote(message["term"])))
        else:
            # apply_command: a follower would forward it and might lose it (S12, S13). Ours redirects its clients.
            raise EngineStoppedError(f"the engine tried to send a {kind}, which raftpay replaces")
        return True


def _alias(name: str) -> property:
    """Another name for an attribute."""
    return property(attrgetter(name), lambda owner, value: setattr(owner, name, value))


# ---- the engine


class RaftState(SyncObj):  # type: ignore[misc]  # PySyncObj ships no types
    """PySyncObj's state and actions. It sends nothing: messages that it would send are returned.

    on_role: called during every change of role, before PySyncObj acts in the new one.
    """

    def __init__(self, options: RaftOptions, log: RaftLog, on_role: Callable[[int], None]) -> None:
        self._log, self._nodes = log, dict[str, Node]()
        # The peers that can be reached.
        self.reached: set[str] = set()
        self._may_campaign = False
        self._sent = _Sent(self)
        others = [self._node(name) for name in sorted(options.peers) if name != options.name]
        conf = _configuration(options, log, on_role)
        super().__init__(Node(options.name), others, conf, nodeClass=Node, transport=self._sent)
        # It has no sockets of its own to poll, and a tick costs a third less without the system call.
        self._poller = _NoPoller()

    # ---- state ------------------------------------------------------------------------------------------------------

    # Read many times per message, and by PySyncObj only on a tick: so ours are the attributes, and its own the aliases.
    role: int
    term: int
    commit_index: int
    applied_index: int
    leader: str | None
    _SyncObj__raftState = _alias("role")
    _SyncObj__raftCurrentTerm = _alias("term")
    _SyncObj__raftCommitIndex = _alias("commit_index")
    _SyncObj__raftLastApplied = _alias("applied_index")

    @property
    def _SyncObj__raftLeader(self) -> Node | None:
        return None if self.leader is None else self._node(self.leader)

    @_SyncObj__raftLeader.setter
    def _SyncObj__raftLeader(self, node: Node | None) -> None:
        self.leader = None if node is None else node.id

    @property
    def is_ready(self) -> bool:
        """Leads, and has applied its own no-op: then every entry of earlier terms is applied too (Raft paper 8)."""
        return self.role == LEADER and self.applied_index >= self._SyncObj__noopIDx

    # ---- elections --------------------------------------------------------------------------------------------------

    def campaign(self) -> Outgoing:
        """Become a candidate in the next term, with its own vote (lines 634-650). Returns the requests for other votes.

        Raises DiskFullError if term and vote cannot be saved.
        """
        self._may_campaign = True
        try:
            self.doTick(0.0)
        finally:
            self._may_campaign = False
        return self._sent.take()

    def lead(self) -> None:
        """A majority has voted for this candidate. Raises DiskFullError if there is no room for the no-op."""
        self._SyncObj__onBecomeLeader()

    def vote(self, peer: str, message: RequestVote) -> Outgoing:
        """Vote for a candidate of the current term, if its log is up to date and no other has the vote (lines 922-943).

        Returns the vote; nothing if it is not given. Raises DiskFullError if it cannot be saved.
        """
        self._tell(
            peer,
            type="request_vote",
            term=message.term,
            last_log_index=message.last_log_index,
            last_log_term=message.last_log_term,
        )
        return self._sent.take()

    def save_term(self, term: int) -> None:
        """Continue in a higher term, in which this node has not voted. Raises DiskFullError with nothing changed."""
        self._SyncObj__setCurrentTerm(term, None)

    def follow(self, leader: str) -> None:
        """Follow the leader of the current term.

        To PySyncObj this looks like an empty message from it (lines 945-961) with the commit index unchanged.
        """
        self._tell(leader, type="append_entries", term=self.term, commit_index=self.commit_index, serialized=None)

    def forget_leader(self) -> None:
        self.leader = None

    def step_down(self) -> None:
        self._SyncObj__setState(FOLLOWER)
        self.forget_leader()

    def _tell(self, peer: str, **message: object) -> None:
        self._SyncObj__onMessageReceived(self._node(peer), message)

    # ---- leadership -------------------------------------------------------------------------------------------------

    def tick_as_leader(self, *, fallback_timeout_s: float) -> None:
        """Step down if no majority has answered for so long (lines 677-685; S15)."""
        self._SyncObj__conf.leaderFallbackTimeout = fallback_timeout_s
        self.doTick(0.0)

    def set_other_voters(self, names: Iterable[str]) -> None:
        """Set the peers that PySyncObj asks for votes, and whose silence ends a leadership."""
        nodes = {self._node(name) for name in names}
        heard: dict[Node, float] = self._SyncObj__lastResponseTime
        for node in nodes - heard.keys():
            heard[node] = now()
        # Its commit loop (line 658) looks up every voter; the value it finds is never above 0.
        self._SyncObj__raftMatchIndex = dict.fromkeys(nodes, 0)
        self._SyncObj__otherNodes = nodes

    def heard(self, peer: str) -> None:
        """A follower has replied."""
        self._SyncObj__lastResponseTime[self._node(peer)] = now()

    def heard_since(self, horizon_s: float) -> list[str]:
        """The peers that have replied to this leader since then."""
        return [node.id for node, at_s in self._SyncObj__lastResponseTime.items() if at_s > horizon_s]

    # ---- connections ------------------------------------------------------------------------------------------------

    def connected(self, peer: str) -> None:
        self.reached.add(peer)
        self._SyncObj__onNodeConnected(self._node(peer))

    def disconnected(self, peer: str) -> None:
        self.reached.discard(peer)
        self._SyncObj__onNodeDisconnected(self._node(peer))

    def _node(self, name: str) -> Node:
        if name not in self._nodes:
            self._nodes[name] = Node(name)
        return self._nodes[name]

    # ---- overridden behaviour ---------------------------------------------------------------------------------------

    def __dir__(self) -> list[str]:
        """Stock looks up each of these names several times, in search of methods to replicate (lines 226, 460): there
        are none.

        That took half of the time to construct an engine.
        """
        return []

    def _SyncObj__generateRaftTimeout(self) -> float:
        """elections.py has the election deadline. To stock it is always past (line 635)."""
        return -1.0

    def _SyncObj__connectedToAnyone(self) -> bool:
        """Stock asks this before it stands, which it does only when told to (S16)."""
        return self._may_campaign

    def _SyncObj__setCurrentTerm(self, term: int, voted_for: str | None) -> None:
        """Stock changes term and vote in memory first: with the disk full, the node would speak in an unsaved term."""
        self._log.setCurrentTerm(term, voted_for)
        self.term, self._SyncObj__votedForNodeId = term, voted_for

    def _SyncObj__sendAppendEntries(self) -> None:
        """Stock sends whole backlogs without a window, and advances nextIndex whether or not a message was sent:
        replication.py decides what a leader sends, and when.
        """

    def _SyncObj__applyLogEntries(self) -> bool:
        """Stock unpickles entries, and on every tick applies again what raised (S8, S18): applier.py replaces it.

        Returns whether there is something to send.
        """
        return False

    def _checkCommandsToApply(self) -> None:
        """Stock looks for commands in its queue on every tick: entries do not go through it (engine.py)."""

    def _SyncObj__tryLogCompaction(self) -> None:
        """Stock checks on every tick whether to make a dump, and never makes one here."""


assert (syncobj._RAFT_STATE.FOLLOWER, syncobj._RAFT_STATE.CANDIDATE, syncobj._RAFT_STATE.LEADER) == (0, 1, 2)
