"""What must hold after every step of every node, whatever the faults. A violation ends the run at once.

Property names are those of the Raft paper, figure 3, and of promises that all nodes make: nothing is sent (a vote, an
acknowledgement, a commit) before it is durable. Durability is checked on the simulated disk when it is claimed, and
tested by power losses: what a node claimed to have synced must be there in its next life. Called by node.py;
independent of faults and clients.
"""

from collections.abc import Callable, Container, Sequence
from dataclasses import dataclass, field
from typing import Any, Protocol

from raftpay.lab.sim.instrumented_parts import WatchedJournal
from raftpay.lab.sim.trace import RunCounts, SimTrace
from raftpay.ledger.records import Results
from raftpay.raft.configurations import BOOTSTRAP_INDEX, Members, decode_members
from raftpay.raft.log import MEMBERS, NO_OP, holds_entry
from raftpay.raft.messages import (
    AppendEntries,
    AppendReply,
    Heartbeat,
    HeartbeatReply,
    Message,
    PreVote,
    PreVoteReply,
    RequestVote,
    TimeoutNow,
    Vote,
)
from raftpay.raft.node import RaftNode
from raftpay.storage.hard_state import HARD_STATE_NAME, HardStateFile
from raftpay.storage.snapshots import FOLDER, SnapshotStore


class CheckedProcess(Protocol):
    """One life of a node, as the checks see it."""

    name: str
    journal: WatchedJournal
    hard_state: HardStateFile
    snapshots: SnapshotStore
    raft: RaftNode
    commit_seen: int
    role_seen: str
    standing_seen: tuple[int, int, int, int] | None
    applied_index: int


@dataclass(slots=True)
class DurabilityClaims:
    """What a node has claimed to be on its disk; compared with what its next life finds there."""

    synced_index: int = 0
    synced_term: int = 0
    term: int = 0
    voted_for: str | None = None
    snapshot_index: int = 0


@dataclass(slots=True)
class CommittedEntry:
    """One committed entry, and the results of its first application.

    commit_term: in which it was committed. A candidate of an earlier term may still win without it, by late votes.
    """

    term: int
    payload: bytes
    commit_term: int
    results: Sequence[Results] | None = None


@dataclass(slots=True)
class RaftInvariants:
    """The whole cluster through the whole run.

    committed: by index; index 1 is PySyncObj's own first entry. founding: the members that all start with.
    leaders: by term. votes: who got the vote of a node's incarnation in a term. grants: the incarnations that promised
        a node their vote for a term; successors: who was asked to stand in it.
    incarnations: of each node's current disk. configurations: the one each node uses, after the index;
        configurations_at_end: those that it may use when it starts again. changes: every configuration that was ever
        written to a log, with its index.
    entries: (index, term) to (payload, term of the previous entry). attempted: each node's latest append.
    journals: each node's newest; lost: those of lost disks. restored_digests: by index, of states restored from
        snapshots.
    on_change: called with the leader's name when it writes a configuration.
    """

    trace: SimTrace
    incarnations: dict[str, int] = field(default_factory=dict)
    configurations: dict[str, tuple[int, Members]] = field(default_factory=dict)
    configurations_at_end: dict[str, list[Members]] = field(default_factory=dict)
    changes: list[tuple[int, Members]] = field(default_factory=list)
    committed: dict[int, CommittedEntry] = field(default_factory=dict)
    commit_max: int = 1
    bootstrap_config: Members | None = None
    leaders: dict[int, str] = field(default_factory=dict)
    votes: dict[tuple[str, int, int], str] = field(default_factory=dict)
    grants: dict[tuple[str, int], set[tuple[str, int]]] = field(default_factory=dict)
    successors: set[tuple[str, int]] = field(default_factory=set)
    entries: dict[tuple[int, int], tuple[bytes, int]] = field(default_factory=dict)
    attempted: dict[str, tuple[int, int, tuple[bytes, int]]] = field(default_factory=dict)
    journals: dict[str, WatchedJournal] = field(default_factory=dict)
    lost: dict[tuple[str, int], WatchedJournal] = field(default_factory=dict)
    claims: dict[str, DurabilityClaims] = field(default_factory=dict)
    counts: RunCounts = field(default_factory=RunCounts)
    restored_digests: dict[int, str] = field(default_factory=dict)
    on_change: Callable[[str, Members], None] = lambda leader, members: None

    # ---- the log

    def appended(self, journal: WatchedJournal, index: int, term: int, entry: tuple[bytes, int]) -> None:
        """Log matching (5.3): index and term determine the payload and everything before. Members change one at
        a time.
        """
        payload = entry[0]
        if payload[:1] == MEMBERS and (index, term) not in self.entries:
            before = self.configurations.get(journal.name, (0, {}))[0]
            # Entries committed in the current iteration of the node's loop have not been checked yet.
            if before > max(self.commit_max, journal.commit_index()):
                raise self.trace.violated(
                    "one change of members at a time",
                    f"{journal.name} changes the members by entry {index}; entry {before} did, and is not committed",
                )
            self.changes.append((index, decode_members(payload[1:])))
            self.on_change(journal.name, self.changes[-1][1])
        known = self.entries.setdefault((index, term), entry)
        if known != entry:
            raise self.trace.violated(
                "log matching",
                f"{journal.name} appends entry {index} of term {term} after term {entry[1]}, elsewhere it came "
                f"after term {known[1]} {'with another payload' if known[0] != payload else ''}",
            )

    def cutting(self, journal: WatchedJournal, index: int) -> None:
        """No committed entry leaves a log, once the node has reached the term in which it was committed.

        Until then no leader has counted its copy, and a deposed leader may still replace that.
        """
        self.counts.cuts += 1
        for place in range(max(index, journal.first_index), min(journal.last_index, self.commit_max) + 1):
            committed = self.committed[place]
            if journal.term_at(place) == committed.term and journal.current_term() >= committed.commit_term:
                raise self.trace.violated(
                    "leader completeness", f"{journal.name} truncates entry {place}, which is committed"
                )

    # ---- messages of a node

    def sending(self, process: CheckedProcess, receiver: str, message: Message) -> None:
        """Persist before you send: term, vote and entries are on disk before anybody hears of them."""
        name, durable = process.name, process.hard_state
        match message:
            case AppendEntries() | Heartbeat():
                self._check_sent(name, message.term == durable.term, message, durable)
            case HeartbeatReply():
                self._check_sent(name, message.term <= durable.term, message, durable)
            case AppendReply():
                is_synced = not message.matched or message.match_index <= max(1, process.journal.synced_index)
                self._check_sent(name, message.term <= durable.term and is_synced, message, durable)
            case RequestVote():
                self._vote(process, message.term, name)
                self._check_pre_vote(process, message.term)
                self._check_sent(name, message.term == durable.term and durable.voted_for == name, message, durable)
            case Vote():
                self._vote(process, message.term, receiver)
                voted = durable.voted_for
                self._check_sent(name, message.term == durable.term and voted == receiver, message, durable)
            case PreVote():
                self._check_sent(name, message.term == durable.term + 1, message, durable)
            case PreVoteReply() if not message.granted:
                self._check_sent(name, message.term <= durable.term, message, durable)
            case PreVoteReply():
                self.grants.setdefault((receiver, message.term), set()).add((name, durable.incarnation))
            case TimeoutNow():
                self.successors.add((receiver, message.term + 1))
            case _:
                return

    def _check_pre_vote(self, process: CheckedProcess, term: int) -> None:
        """A node stands once a majority would vote for it (thesis 9.6), or when its leader asks it to (3.10)."""
        granted = self.grants.get((process.name, term), set()) | {(process.name, process.hard_state.incarnation)}
        voters = [(name, member.incarnation) for name, member in process.raft.members.items() if member.is_voter]
        if len(granted.intersection(voters)) <= len(voters) // 2 and (process.name, term) not in self.successors:
            raise self.trace.violated(
                "a majority grants the pre-vote",
                f"{process.name} stands in term {term}, granted by {sorted(granted)} only",
            )

    def _check_sent(self, name: str, is_durable: bool, message: Message, durable: HardStateFile) -> None:
        if not is_durable or not self.journals[name].is_on_disk(HARD_STATE_NAME):
            journal = self.journals[name]
            raise self.trace.violated(
                "persist before you send",
                f"{name} sends {message} with term {durable.term}, vote {durable.voted_for} and entries up to "
                f"{journal.synced_index} of {journal.last_index} on its disk",
            )

    def _vote(self, process: CheckedProcess, term: int, candidate: str) -> None:
        known = self.votes.setdefault((process.name, process.hard_state.incarnation, term), candidate)
        if known != candidate:
            raise self.trace.violated(
                "one vote a term", f"{process.name} votes for {known} and for {candidate} in term {term}"
            )

    # ---- a node's lives

    def starting(self, process: CheckedProcess, *, is_damaged: bool, is_read: bool) -> None:
        """Everything claimed to be durable is there: in the journal, or in a snapshot that covers it.

        is_read: the disk still has what the node read there; no write of this start has gone elsewhere since.
        """
        name, journal, hard_state = process.name, process.journal, process.hard_state
        self.journals[name] = journal
        self.incarnations[name] = hard_state.incarnation
        claims = self.claims.setdefault(name, DurabilityClaims())
        newest = process.snapshots.newest
        reached = 0 if newest is None else newest.index
        if reached < claims.snapshot_index and not is_damaged:
            raise self.trace.violated(
                "durability",
                f"{name} had a snapshot of entry {claims.snapshot_index}, and starts with one of {reached}",
            )
        is_kept = claims.synced_index < journal.first_index - 1 or (
            claims.synced_index <= journal.last_index and journal.term_at(claims.synced_index) == claims.synced_term
        )
        # An entry of an earlier term cannot follow the snapshot's: the start has rightly dropped it (raft/log.py).
        is_refuted = newest is not None and claims.synced_term < newest.term
        if not is_kept and not is_refuted and claims.synced_index > reached:
            raise self.trace.violated(
                "durability",
                f"{name} had synced entry {claims.synced_index} of term {claims.synced_term}, and starts with a "
                f"journal that ends at {journal.last_index} (term {journal.last_term}): {journal.recovery}",
            )
        if newest is not None and not holds_entry(journal, newest.index, newest.term):
            raise self.trace.violated(
                "the log continues after the snapshot",
                f"{name} starts with a snapshot of entry {newest.index} of term {newest.term}, and a journal of "
                f"{journal.first_index} to {journal.last_index}",
            )
        process.commit_seen = max(1, reached)
        found = (hard_state.term, hard_state.voted_for)
        if found[0] < claims.term or (found[0] == claims.term and claims.voted_for not in (None, found[1])):
            raise self.trace.violated(
                "hard state is monotone",
                f"{name} had saved term {claims.term} with vote {claims.voted_for}, and starts with {found}",
            )
        journal.name, journal.invariants, journal.current_term = name, self, lambda: hard_state.term
        if is_read:
            for index in range(journal.first_index, journal.last_index + 1):
                self._check_found(name, journal, index)
            journal.check_synced()
        journal.check_no_cut_is_left()
        if not is_damaged:
            journal.check_ends()

    def _check_found(self, name: str, journal: WatchedJournal, index: int) -> None:
        term = journal.term_at(index)
        attempted = self.attempted.get(name)
        if attempted is not None and attempted[:2] == (index, term):
            self.appended(journal, *attempted)
        known = self.entries.get((index, term))
        if known is None or known[1] != journal.term_at(index - 1) or known[0] != journal.found(index, len(known[0])):
            raise self.trace.violated(
                "durability", f"{name} finds an entry {index} of term {term} that nobody has written"
            )

    def restored(self, process: CheckedProcess, index: int, digest: str) -> None:
        """Record a state restored from a snapshot: the audit compares it with the log up to there."""
        if index > self.commit_max:
            raise self.trace.violated(
                "state machine safety",
                f"{process.name} restores entry {index}, {self.commit_max} is the last committed",
            )
        if index < process.applied_index:
            raise self.trace.violated(
                "state machine safety",
                f"{process.name} has applied {process.applied_index} and goes back to entry {index}",
            )
        known = self.restored_digests.setdefault(index, digest)
        if known != digest:
            raise self.trace.violated("state machine safety", f"{process.name} restores another state of entry {index}")
        self.counts.restored += 1
        process.applied_index = index

    def ending(self, process: CheckedProcess) -> None:
        """Record what the node had claimed when its life ended."""
        journal, hard_state = self.journals[process.name], process.hard_state
        synced_index = journal.synced_index
        if journal.cut_index is not None:
            synced_index = max(journal.first_index - 1, min(synced_index, journal.cut_index - 1))
        newest = process.snapshots.newest
        self.configurations_at_end[process.name] = process.raft.configurations
        self.claims[process.name] = DurabilityClaims(
            0 if journal.is_resetting else synced_index,
            journal.term_at(synced_index),
            hard_state.term,
            hard_state.voted_for,
            0 if newest is None else newest.index,
        )

    def forget(self, name: str) -> None:
        """The node has an empty disk: claims about the old one no longer apply."""
        if name in self.journals:
            self.lost[name, self.incarnations[name]] = self.journals[name]
        for notes in self.of_disks():
            notes.pop(name, None)

    def of_disks(self) -> list[dict[str, Any]]:  # Any: each has its own
        """What is known of each node's current disk."""
        kept = (self.journals, self.claims, self.attempted, self.incarnations)
        return [*kept, self.configurations, self.configurations_at_end]

    def uncommitted_changes(self) -> list[Members]:
        """Configurations that messages under way may still bring to nodes that do not know them."""
        return [members for index, members in self.changes if index > self.commit_max]

    def sound_voters(self, members: Members, unsound: Container[str]) -> list[str]:
        """Members whose disks have everything that they promised as these members."""
        return [
            name
            for name, member in members.items()
            if member.is_voter and name not in unsound and self.incarnations.get(name) == member.incarnation
        ]

    def check_iteration(self, process: CheckedProcess) -> tuple[int, int, int, int]:
        """After each iteration of a node's loop: elections and commits. Most iterations change nothing relevant.

        Returns the values that this depends on: RaftNode.standing.
        """
        raft = process.raft
        self.incarnations[process.name] = process.hard_state.incarnation
        standing = raft.standing
        if standing == process.standing_seen:
            return standing
        process.standing_seen = standing
        if self.configurations.get(process.name, (0, {}))[0] != raft.members_index:
            self.configurations[process.name] = raft.members_index, raft.members
            self.trace.note("members", process.name, raft.members_index, _shown(raft.members))
            if raft.members_index == BOOTSTRAP_INDEX and self.bootstrap_config is None:
                self.bootstrap_config = raft.members
            elif raft.members_index == BOOTSTRAP_INDEX and raft.members != self.bootstrap_config:
                raise self.trace.violated("bootstrapped once", f"{process.name} begins with {raft.members}")
        role = raft.role
        if role != process.role_seen:
            process.role_seen = role
            self.trace.note("role", process.name, role, raft.term)
            if role == "leader":
                self._elected(process, raft.term)
        commit_index = raft.commit_index
        if commit_index > process.commit_seen:
            self._check_members(process, raft.members_index)
            for index in range(process.commit_seen + 1, commit_index + 1):
                if index >= process.journal.first_index:
                    self._commit(process, index)
                elif index not in self.committed:
                    raise self.trace.violated(
                        "state machine safety",
                        f"{process.name} has entry {index} in a snapshot, and nobody committed it",
                    )
            if role == "leader" and process.journal.term_at(commit_index) != raft.term:
                raise self.trace.violated(
                    "commit through the current term only",
                    f"{process.name} leads in term {raft.term} and commits up to entry {commit_index} of term "
                    f"{process.journal.term_at(commit_index)}",
                )
            process.commit_seen = commit_index
        return standing

    def _check_members(self, process: CheckedProcess, index: int) -> None:
        """The members come from an entry in the log, or from the snapshot that replaced the log before it."""
        journal, newest = process.journal, process.snapshots.newest
        # A snapshot that turned out to be damaged counts all the same.
        lost = [int(name[len(FOLDER) + 1 :][:20]) for name, _ in process.snapshots.damaged]
        if index <= max([1, *lost] if newest is None else [newest.index, *lost]):
            return
        entry = self.entries[index, journal.term_at(index)] if index <= journal.last_index else None
        if entry is None or entry[0][:1] != MEMBERS:
            raise self.trace.violated(
                "the members are those of the log", f"{process.name} goes by entry {index}, which is not in its log"
            )

    def _elected(self, process: CheckedProcess, term: int) -> None:
        """Election safety (5.2), leader completeness (5.4)."""
        self.counts.elections += 1
        voters = {name: member for name, member in process.raft.members.items() if member.is_voter}
        votes = {name: self.votes.get((name, member.incarnation, term)) for name, member in voters.items()}
        if list(votes.values()).count(process.name) <= len(voters) // 2:
            raise self.trace.violated("election by a majority", f"{process.name} leads in term {term} by {votes}")
        known = self.leaders.setdefault(term, process.name)
        if known != process.name:
            raise self.trace.violated("election safety", f"{known} and {process.name} both lead in term {term}")
        journal = process.journal
        for index in range(max(2, journal.first_index), self.commit_max + 1):
            committed = self.committed[index]
            is_missing = index > journal.last_index or journal.term_at(index) != committed.term
            if is_missing and committed.commit_term < term:
                raise self.trace.violated(
                    "leader completeness",
                    f"{process.name} leads in term {term} without entry {index} of term {committed.term}, which is "
                    f"committed; its log ends at {journal.last_index}",
                )

    def _commit(self, process: CheckedProcess, index: int) -> None:
        """State machine safety (5.4.3), and: a majority has fsynced what is committed."""
        journal = process.journal
        term = journal.term_at(index)
        known = self.committed.get(index)
        if known is not None:
            if known.term != term:
                raise self.trace.violated(
                    "state machine safety",
                    f"{process.name} commits entry {index} of term {term}, it is committed with term {known.term}",
                )
            return
        self.committed[index] = CommittedEntry(
            term, self.entries[index, term][0], journal.term_at(process.raft.commit_index)
        )
        self.commit_max = index
        members = process.raft.members
        holders = [
            name
            for name, member in members.items()
            if member.is_voter
            and any(
                journal.held_index >= index and (index < journal.first_index or journal.term_at(index) == term)
                for journal in self._journals(name, member.incarnation)
            )
        ]
        if len(holders) <= len([name for name, member in members.items() if member.is_voter]) // 2:
            raise self.trace.violated(
                "commit only what a majority has fsynced",
                f"{process.name} commits entry {index} of term {term}, which is on the disks of {holders} only",
            )

    def _journals(self, name: str, incarnation: int) -> list[WatchedJournal]:
        """All journals of a node's incarnation, including those of a disk that was lost or replaced by an older
        copy.
        """
        present = [self.journals[name]] if self.incarnations.get(name) == incarnation else []
        lost = self.lost.get((name, incarnation))
        return present if lost is None else [*present, lost]

    def applied(self, process: CheckedProcess, index: int, payload: bytes, results: Sequence[Results]) -> None:
        """All nodes apply the same entries in order, with the same results."""
        for skipped in range(process.applied_index + 1, index):
            if self.committed_at(process, skipped).payload[:1] not in (NO_OP, MEMBERS):
                raise self.trace.violated("state machine safety", f"{process.name} skips entry {skipped}")
        if index <= process.applied_index:
            raise self.trace.violated("state machine safety", f"{process.name} applies entry {index} again")
        process.applied_index = index
        committed = self.committed_at(process, index)
        if committed.payload[1:] != payload:
            raise self.trace.violated("state machine safety", f"{process.name} applies another entry {index}")
        if committed.results is None:
            committed.results = results
        elif committed.results != results:
            raise self.trace.violated("state machine safety", f"{process.name} answers entry {index} differently")

    def committed_at(self, process: CheckedProcess, index: int) -> CommittedEntry:
        """The entry, which is applied in the same iteration in which it was committed."""
        if index not in self.committed:
            self.check_iteration(process)
        if index not in self.committed:
            raise self.trace.violated(
                "state machine safety", f"{process.name} applies entry {index}, which is not committed"
            )
        return self.committed[index]


def _shown(members: Members) -> str:
    """n1 n2 n3+ (it learns) n4+* (a spare)"""
    return " ".join(
        f"{name}{'' if member.is_voter else '+'}{'*' * member.is_spare}" for name, member in members.items()
    )
