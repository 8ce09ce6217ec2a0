"""Decides whose votes and acknowledgements the engine counts, and detects data directories that were rolled back.

`Membership` combines the log's configurations with the hellos that peers send when they connect. A voter counts only
while it has the incarnation (the random id of its data directory) that the configuration names.

A peer's watermark is the highest term and committed index that it has acknowledged. `PeerWatermarks` remembers it, and
each hello tells the peer its watermark. A node whose disk is behind its watermark was restored from an old copy, such
as a VM snapshot. It has forgotten votes and acknowledgements, so it takes a new incarnation and starts over as a
learner. Watermarks survive restarts: they are saved whenever a leader and a follower disconnect.
"""

import contextlib
from collections.abc import Iterable, Sequence

import msgspec
from msgspec.structs import replace

from raftpay.errors import DiskFullError
from raftpay.raft import configurations
from raftpay.raft.configurations import SPARES_VERSION, Members, regular_members, voters
from raftpay.raft.log import RaftLog, saved_watermarks
from raftpay.raft.messages import PROTOCOL_VERSION, Hello, Watermark
from raftpay.raft.options import RaftOptions
from raftpay.raft.rules.history_copies import HistoryCopies
from raftpay.raft.rules.timing import AdaptiveTimeouts, Clock


class PeerWatermarks:
    """Remembers the highest term and committed index that each peer's disk is known to have held."""

    def __init__(self, log: RaftLog) -> None:
        self._log = log
        self._known = saved_watermarks(log.hard_state)
        # The last term in which this process was the leader.
        self.led_term: int | None = None

    def of(self, peer: str) -> Watermark:
        """Return the highest term and index known of a peer's disk. All fields are 0 if it has never connected."""
        return self._known.get(peer, Watermark(0, 0, 0))

    def met(self, hello: Hello) -> None:
        """Record the term in a peer's hello. If the peer has a new data directory, forget the old one first."""
        if self.of(hello.sender).incarnation != hello.incarnation:
            self._known[hello.sender] = Watermark(hello.incarnation, 0, 0)
        self.note(hello.sender, term=hello.term)
        hard_state = self._log.hard_state
        if not hard_state.watermarks and not hard_state.bootstrap_config:
            self.save()  # From now on, this directory does not pass for a new one if it loses its journal.

    def note(self, peer: str, *, term: int = 0, index: int = 0) -> None:
        """Record that a peer has reached this term, or has acknowledged this committed index."""
        known = self._known.get(peer)
        if known is not None and (term > known.term or index > known.index):
            self._known[peer] = replace(known, term=max(term, known.term), index=max(index, known.index))

    def forks(self) -> dict[str, int]:
        return {peer: known.fork_index for peer, known in self._known.items() if known.fork_index}

    def save_fork(self, peer: str, index: int) -> None:
        """Save from which index the log on a peer's disk has forked from this node's. 0 says that it has not."""
        self._known[peer] = replace(self.of(peer), fork_index=index)
        self.save()

    def shows_rollback(self, watermark: Watermark) -> bool:
        """Return whether this node's disk holds less than a peer saw on it earlier, and so is an old copy."""
        log = self._log
        has_less = log.getCurrentTerm() < watermark.term or log.journal.last_index < watermark.index
        is_of_this_disk = watermark.incarnation == log.hard_state.incarnation
        return is_of_this_disk and (has_less or self._has_forgotten_commit(watermark.index))

    def _has_forgotten_commit(self, index: int) -> bool:
        """Return whether only this node can have told a peer that the entry is committed, but does not know that.

        A leader that wakes from a snapshot of its memory appends other entries, so its log need not be shorter.
        """
        journal = self._log.journal
        return index > journal.committed_index and journal.term_at(index) == self.led_term == self._log.getCurrentTerm()

    def save(self) -> None:
        """Save the watermarks in the hard state. If the disk is full, they are kept only in memory."""
        known = msgspec.msgpack.encode(self._known)
        if known != self._log.hard_state.watermarks:
            with contextlib.suppress(DiskFullError):
                self._log.hard_state.save_watermarks(known)


class Membership:
    """Knows the cluster's current members, which of them are connected, and what counts as a majority."""

    def __init__(self, options: RaftOptions, log: RaftLog, now: Clock) -> None:
        self._options = options
        self._log = log
        self.name = options.name
        self.timeouts = AdaptiveTimeouts(options)
        self.watermarks = PeerWatermarks(log)
        self.history = HistoryCopies(now)
        self.hellos: dict[str, Hello] = {}
        # The peers that have an open connection to this node.
        self.heard: set[str] = set()
        self._seen = log.configurations.generation
        # The other voters whose hello shows the data directory that the configuration names. Only they are counted.
        self._counted: frozenset[str] = frozenset()
        self._counts_self = False
        self._voters_count = 0
        # An entry must be on this many disks before it commits: a majority of the cluster's size.
        self.copies_min = 1
        # True if so many members have lost their votes that a majority of the voters has too few disks.
        self.needs_learners = False
        # How many other voters make a majority with this node.
        self.others_needed = 0
        # True if all members vote, each with the data directory and command version of its last hello.
        self.is_settled = False
        # The newest command version that every member can apply now, and the highest in any configuration in the log.
        self.command_version = self._reached_version = 0
        self.recount()

    # ---- the configuration

    @property
    def members(self) -> Members:
        return self._log.configurations.members

    @property
    def index(self) -> int:
        return self._log.configurations.index

    @property
    def others(self) -> list[str]:
        """Return all other members, including learners. Without a configuration, use those in the cluster file."""
        known = self.members or self._options.peers
        return sorted(name for name in known if name != self.name)

    @property
    def other_voters(self) -> list[str]:
        return [name for name in voters(self.members) if name != self.name] if self.members else self.others

    def zone_of(self, name: str) -> str:
        """Return a member's zone from the cluster file, or else from the configuration. "" means no zone."""
        return self._options.zones.get(name) or self.members[name].zone

    @property
    def preferred_leaders(self) -> tuple[str, ...]:
        named = self._options.preferred_leaders
        zone = self._options.leader_zone
        return tuple(name for name in self.members if self.zone_of(name) == zone) if zone else named

    def addresses(self, commit_index: int) -> dict[str, str]:
        """Return the addresses of the other members of the committed configuration and of all later ones.

        A removed node stays connected until its removal commits, because it can still become the leader until then
        (Raft thesis 4.1). Addresses in the cluster file take precedence over those in the log.
        """
        possible = self._log.configurations.since(commit_index)
        found = {name: member.peer for members in possible for name, member in members.items()}
        known = {name: self._options.peers.get(name, peer) for name, peer in found.items()} or self._options.peers
        return {name: address for name, address in known.items() if name != self.name}

    def adopt_change(self) -> bool:
        """Recount the voters if the configuration has changed since the last call, and return whether it has."""
        if self._seen == self._log.configurations.generation:
            return False
        self._seen = self._log.configurations.generation
        self.recount()
        return True

    def hello(self, receiver: str) -> Hello:
        options = self._options
        log = self._log
        return Hello(
            PROTOCOL_VERSION,
            options.cluster_id,
            self.name,
            receiver,
            options.peers[self.name],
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
            knows_confirm=True,
            knows_lead_requests=True,
        )

    def met(self, hello: Hello) -> bool:
        """Record a peer's hello, and return whether the peer has a different data directory than before."""
        before = self.hellos.get(hello.sender)
        self.hellos[hello.sender] = hello
        self.heard.add(hello.sender)
        self.history.forget(hello.sender)
        self.watermarks.met(hello)
        self.recount()
        return before is not None and before.incarnation != hello.incarnation

    def in_touch(self) -> dict[str, Hello]:
        """Return the latest hello of this node and of every peer that is connected to it."""
        met = {name: self.hellos[name] for name in sorted(self.heard) if name in self.hellos}
        met[self.name] = self.hello(self.name)
        return {
            name: configurations.with_effective_version(hello, self._reached_version) for name, hello in met.items()
        }

    @property
    def holders(self) -> list[str]:
        """Return the members that keep the cluster at an older command version although their release is newer.

        Members that have not connected since this node started are not known.
        """
        hellos = self.hellos | {self.name: self.hello(self.name)}
        return configurations.upgrade_holders(
            (hellos[name] for name in self.members if name in hellos), self._reached_version
        )

    def renew(self) -> None:
        """Give this node's data directory a new random id, so that the node rejoins as a learner."""
        self._log.hard_state.renew()
        self.recount()

    # ---- who counts

    def recount(self) -> None:
        """Derive from the configuration and the hellos whose votes count, and which command version is in force."""
        voting = voters(self.members)
        self.command_version = configurations.version_of(self.members)
        if any(member.is_spare for member in self.members.values()):
            # With spares, raise the command version, so that an older release stops and cannot take one for a learner.
            self.command_version = max(self.command_version, SPARES_VERSION)
        earlier = map(configurations.version_of, self._log.configurations.since(0))
        self._reached_version = max([self.command_version, *earlier])
        self._voters_count = len(voting)
        self.copies_min = len(regular_members(self.members)) // 2 + 1
        self._counts_self = (
            self.name in voting and self.members[self.name].incarnation == self._log.hard_state.incarnation
        )
        self._counted = frozenset(
            name
            for name in voting
            if name in self.hellos and self.hellos[name].incarnation == self.members[name].incarnation
        )
        self.needs_learners = self.copies_min > len(voting) // 2 + 1
        self.others_needed = len(voting) // 2 + 1 - self._counts_self
        are_plain_voters = all(one.is_voter and not one.is_spare and not one.replaces for one in self.members.values())
        self.is_settled = are_plain_voters and configurations.updated_from_hellos(self.members, self.in_touch()) is None

    @property
    def counts_self(self) -> bool:
        """Return whether the configuration lists this node, with its current data directory, as a voter.

        This stays true on a removed node, because the leader never sends it the entry that removes it.
        """
        return self._counts_self

    @property
    def is_renewed(self) -> bool:
        """Return whether the configuration still lists this node with an earlier data directory."""
        own = self.members.get(self.name)
        return own is not None and own.incarnation != self._log.hard_state.incarnation

    @property
    def is_learner(self) -> bool:
        """Return whether the configuration lists this node, with its current data directory, as a non-voter."""
        own = self.members.get(self.name)
        return own is not None and not own.is_voter and own.incarnation == self._log.hard_state.incarnation

    @property
    def is_spare(self) -> bool:
        """Return whether this node is marked as a spare. A voter gets that mark just before it loses its vote."""
        own = self.members.get(self.name)
        return own is not None and own.is_spare and own.incarnation == self._log.hard_state.incarnation

    def counts(self, peer: str) -> bool:
        """Return whether the peer is a voter and still has the data directory that the configuration names."""
        return peer in self._counted

    def is_member(self, peer: str) -> bool:
        members = self._log.configurations.members
        return not members or peer in members

    def is_majority(self, names: Iterable[str]) -> bool:
        """Return whether the named peers, plus this node if it is a voter, are a majority of the voters."""
        count = len(self._counted.intersection(names)) + self._counts_self
        return count > self._voters_count // 2

    def reached_by_majority(self, own: int, others: Iterable[tuple[str, int]]) -> int:
        """Return the highest number, such as a log index, that a majority has reached. `others` has the peers'."""
        reached = [own] if self._counts_self else []
        for name, number in others:
            if name in self._counted:
                reached.append(number)
        needed = self._voters_count // 2 + 1
        reached.sort()
        return reached[-needed] if len(reached) >= needed else 0

    def stored_by_majority(self, own: int, others: Sequence[tuple[str, int]]) -> int:
        """Return the highest log index that a majority of the voters has, and that is on `copies_min` disks."""
        index = self.reached_by_majority(own, others)
        if not self.needs_learners:
            return index
        stored = sorted([own, *(number for _, number in others)])
        return min(index, stored[-self.copies_min])

    def measured(self, peer: str, round_trip_us: int) -> None:
        """Record a heartbeat's round trip to a peer, and scale the timeouts to the time in which a majority answers."""
        self.timeouts.measured(peer, round_trip_us)
        nearest = ((name, -round_trip_us) for name, round_trip_us in self.timeouts.round_trips_us.items())
        self.timeouts.follow(-self.reached_by_majority(0, nearest))
