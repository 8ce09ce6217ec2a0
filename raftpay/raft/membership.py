"""What each peer's disk is known to hold, so that an older copy of it is noticed. Owned by the engine.

A data directory never goes back by itself: it keeps every term in which its node has spoken, and every committed entry
that it has acknowledged. In its hello a node tells each peer how far that peer has been. A node that has been further
than its own disk says is running on an older copy, restored from a backup or a snapshot of the machine. Like an empty
disk, that copy has forgotten votes and acknowledgements, so the node takes a new incarnation and starts over as a
learner.

This knowledge is saved in the hard state whenever a leader and a follower lose touch, so it survives restarts. No
sockets, no clock, no PySyncObj.

Whose votes and acknowledgements count. Owned by the engine.

Combines the log's configurations (configurations.py) with what the peers say of themselves when they connect. No sockets, no
PySyncObj, no messages.
"""

import contextlib
from collections.abc import Iterable

import msgspec

from raftpay.errors import DiskFullError
from raftpay.raft import configurations
from raftpay.raft.configurations import SPARES_VERSION, Members, voters
from raftpay.raft.log import RaftLog
from raftpay.raft.messages import PROTOCOL_VERSION, Hello, Watermark
from raftpay.raft.options import RaftOptions
from raftpay.raft.timing import AdaptiveTimeouts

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


class Membership:
    """hellos: each peer's latest. heard: peers with an open connection to us. promises: how far each has been."""

    def __init__(self, options: RaftOptions, log: RaftLog) -> None:
        self._options, self._log = options, log
        self._name = options.name
        self.timeouts = AdaptiveTimeouts(options)
        self.watermarks = PeerWatermarks(log)
        self.hellos: dict[str, Hello] = {}
        self.heard: set[str] = set()
        self._seen = -1
        # The other voters that are connected with the incarnation that counts, and whether this node is such a voter.
        self._counted: frozenset[str] = frozenset()
        self._counts_self = False
        self._voters_count = 0
        # The newest that every member can apply, and the highest that this has been, as far as the log tells.
        self.command_version = self._reached_version = 0

    # ---- the configuration

    @property
    def members(self) -> Members:
        return self._log.configurations.members

    @property
    def index(self) -> int:
        return self._log.configurations.index

    @property
    def others(self) -> list[str]:
        """All members except this node, including learners; from the cluster file while no configuration is known."""
        known = self.members or self._options.peers
        return sorted(name for name in known if name != self._name)

    @property
    def other_voters(self) -> list[str]:
        return [name for name in voters(self.members) if name != self._name] if self.members else self.others

    def zone_of(self, name: str) -> str:
        """Of a member: from the cluster file, or else from when it was added; "" for none."""
        return self._options.zones.get(name) or self.members[name].zone

    @property
    def preferred_leaders(self) -> tuple[str, ...]:
        named, zone = self._options.preferred_leaders, self._options.leader_zone
        return tuple(name for name in self.members if self.zone_of(name) == zone) if zone else named

    def addresses(self, commit_index: int) -> dict[str, str]:
        """Where to dial the others: the members of every configuration that may be in force.

        An uncommitted removal may be undone, with the removed node as leader; a node that had disconnected it would not
        learn of that (thesis 4.1). The cluster file is the operator's word and takes precedence.
        """
        possible = self._log.configurations.since(commit_index)
        found = {name: member.peer for members in possible for name, member in members.items()}
        known = {name: self._options.peers.get(name, peer) for name, peer in found.items()} or self._options.peers
        return {name: address for name, address in known.items() if name != self._name}

    def has_changed(self) -> bool:
        """Whether the configuration has changed since the last call."""
        if self._seen == self._log.configurations.generation:
            return False
        self._seen = self._log.configurations.generation
        self._count()
        return True

    def hello(self, receiver: str) -> Hello:
        options, log = self._options, self._log
        return Hello(
            PROTOCOL_VERSION,
            options.cluster_id,
            self._name,
            receiver,
            options.peers[self._name],
            log.hard_state.incarnation,
            log.is_fresh,
            self.index,
            min(options.held_version, self.command_version or options.held_version) or options.command_version,
            log.bootstrap_id,
            log.getCurrentTerm(),
            log.journal.last_index,
            self.watermarks.of(receiver),
            knows_pings=True,
            known_version=options.command_version,
        )

    def met(self, hello: Hello) -> bool:
        """A peer has said who it is. Returns whether its incarnation has changed."""
        before = self.hellos.get(hello.sender)
        self.hellos[hello.sender] = hello
        self.heard.add(hello.sender)
        self.watermarks.met(hello)
        self._count()
        return before is not None and before.incarnation != hello.incarnation

    def in_touch(self) -> dict[str, Hello]:
        """The latest hello of this node and of every peer that is connected to us."""
        met = {name: self.hellos[name] for name in sorted(self.heard) if name in self.hellos}
        met[self._name] = self.hello(self._name)
        return {
            name: configurations.with_effective_version(hello, self._reached_version) for name, hello in met.items()
        }

    @property
    def holders(self) -> list[str]:
        """The members that hold an upgrade, of those that this node has met since its start."""
        hellos = self.hellos | {self._name: self.hello(self._name)}
        return configurations.upgrade_holders(
            (hellos[name] for name in self.members if name in hellos), self._reached_version
        )

    def renew(self) -> None:
        """Take a new incarnation: this node has forgotten the old one's promises. It starts over as a learner."""
        self._log.hard_state.renew()
        self._count()

    # ---- who counts

    def _count(self) -> None:
        voting = voters(self.members)
        self.command_version = configurations.version_of(self.members)
        if any(member.is_spare for member in self.members.values()):
            # A node that returns with an older release stops at the next command, rather than misread a spare.
            self.command_version = max(self.command_version, SPARES_VERSION)
        earlier = map(configurations.version_of, self._log.configurations.since(0))
        self._reached_version = max([self.command_version, *earlier])
        self._voters_count = len(voting)
        self._counts_self = (
            self._name in voting and self.members[self._name].incarnation == self._log.hard_state.incarnation
        )
        self._counted = frozenset(
            name
            for name in voting
            if name in self.hellos and self.hellos[name].incarnation == self.members[name].incarnation
        )

    @property
    def counts_self(self) -> bool:
        """Whether this node is a voter with the incarnation that counts.

        A node never receives the entry that removes it, because the leader stops sending. A leader is removed only
        after handing over.
        """
        return self._counts_self

    @property
    def is_learner(self) -> bool:
        """Whether this node is a member with its present incarnation, and no voter."""
        own = self.members.get(self._name)
        return own is not None and not own.is_voter and own.incarnation == self._log.hard_state.incarnation

    @property
    def is_spare(self) -> bool:
        """Whether this node is marked as a spare, with its present incarnation. It may not have lost its vote yet."""
        own = self.members.get(self._name)
        return own is not None and own.is_spare and own.incarnation == self._log.hard_state.incarnation

    def counts(self, peer: str) -> bool:
        """Whether this peer is a voter with the incarnation that counts."""
        return peer in self._counted

    def is_member(self, peer: str) -> bool:
        members = self._log.configurations.members
        return not members or peer in members

    def is_majority(self, names: Iterable[str]) -> bool:
        """Whether these others, plus this node if it counts, are a majority of the voters."""
        count = len(self._counted.intersection(names)) + self._counts_self
        return self._voters_count > 0 and count > self._voters_count // 2

    def reached_by_majority(self, own: int, others: Iterable[tuple[str, int]]) -> int:
        """The highest number that a majority of the voters has reached; those that do not count have 0."""
        reached = [own] if self._counts_self else []
        for name, number in others:
            if name in self._counted:
                reached.append(number)
        needed = self._voters_count // 2 + 1
        reached.sort()
        return reached[-needed] if len(reached) >= needed else 0

    def measured(self, peer: str, round_trip_us: int) -> None:
        """A heartbeat and its reply took so long. The leader uses the round trip of its nearest majority."""
        self.timeouts.measured(peer, round_trip_us)
        nearest = ((name, -round_trip_us) for name, round_trip_us in self.timeouts.round_trips_us.items())
        self.timeouts.follow(-self.reached_by_majority(0, nearest))
