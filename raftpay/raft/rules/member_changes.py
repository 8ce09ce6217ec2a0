"""Proposes membership changes on the leader, one at a time (Raft thesis chapter 4).

An operator adds and removes members. The leader itself demotes a member with a replaced disk to learner, and promotes a
learner once it has caught up. configurations.py computes each new configuration.

Replacing a member takes two changes: the new member gains a vote, then the old member loses its vote. So the number of
voters never drops. The first change marks the old member, so that any later leader can make the second. A member that
an operator replaces is then removed. One that a spare replaces automatically (spares.py) stays, as a spare.
"""

import contextlib
from collections.abc import Callable
from dataclasses import dataclass

from raftpay.errors import DiskFullError, MembershipError, NotLeaderError
from raftpay.raft.configurations import (
    SPARES_VERSION,
    Member,
    Members,
    check_no_idle_spare,
    encode_members,
    intended_voters,
    is_joining,
    regular_members,
    updated_from_hellos,
    voters,
    with_member,
    with_replacement_begun,
    with_upgrade_finished,
    with_voter,
    without_member,
    without_vote,
)
from raftpay.raft.log import MEMBERS, RaftLog
from raftpay.raft.rules.applier import ProposalDone
from raftpay.raft.rules.history_copies import PARTIAL_HISTORY_VERSION
from raftpay.raft.rules.membership import Membership
from raftpay.raft.rules.pysyncobj_state import RaftState
from raftpay.raft.rules.replication import Replication
from raftpay.raft.rules.spares import SparePolicy


@dataclass(slots=True)
class CatchUpRound:
    """One round of a learner's catch-up. It ends when the learner has every entry that existed at `began_s`."""

    target_index: int
    began_s: float


class MemberChanges:
    """Validates and proposes changes to the cluster's members.

    `append` adds an entry to the log and reports its outcome to a callback, like `Engine.propose`.
    """

    def __init__(
        self,
        log: RaftLog,
        state: RaftState,
        membership: Membership,
        replication: Replication,
        append: Callable[[bytes, ProposalDone], object],
        *,
        spares: SparePolicy,
    ) -> None:
        self._log = log
        self._state = state
        self._membership = membership
        self._replication = replication
        self._append = append
        self._spares = spares
        self._now = state.now
        self._rounds: dict[str, CatchUpRound] = {}

    def begin_term(self) -> None:
        self._rounds.clear()
        self._spares.begin_term()

    @property
    def is_under_way(self) -> bool:
        """Return whether a membership change is in the log but not applied yet. The next change must wait for it."""
        return self._membership.index > self._state.applied_index

    # ---- by an operator

    def add(self, name: str, new: Member, done: ProposalDone) -> None:
        """Propose adding a node, which votes once it has caught up unless it is a spare. `done` gets the outcome.

        Raises NotLeaderError, MembershipError or DiskFullError with nothing written.
        """
        self._change(lambda members: self._with(members, name, new), done)

    def remove(self, name: str, done: ProposalDone) -> None:
        """Propose removing a node other than this leader. `done` and the exceptions are the same as for `add`."""

        def change(members: Members) -> Members:
            left = self._without(members, name)
            check_no_idle_spare(members, name)
            return left

        self._change(change, done)

    def finish_upgrade(self, version: int, done: ProposalDone) -> None:
        """Propose raising all members to this command version. `done` and the exceptions are the same as for `add`."""
        self._change(lambda members: with_upgrade_finished(members, self._membership.in_touch(), version), done)

    def _change(self, change: Callable[[Members], Members], done: ProposalDone) -> None:
        if not self._state.is_ready:
            raise NotLeaderError(self._state.leader)
        if self.is_under_way:
            raise MembershipError("another membership change is in progress; try again soon", is_transient=True)
        self._append(MEMBERS + encode_members(change(self._membership.members)), done)

    def _with(self, members: Members, name: str, new: Member) -> Members:
        membership = self._membership
        if (new.is_spare or new.zone) and membership.command_version < SPARES_VERSION:
            raise MembershipError(
                f"spares, zones of new members and `member replace` need command version {SPARES_VERSION}, and the "
                f"cluster has {membership.command_version}. Upgrade all nodes (and `raftpay upgrade finish` if that "
                "is held), or use `member add` and `member remove`"
            )
        if new.is_spare and not new.zone and all(map(membership.zone_of, members)):
            raise MembershipError(f"all members have a zone, so {name} needs one too: add --zone")
        return with_member(members, name, new)

    def _without(self, members: Members, name: str) -> Members:
        """Return the configuration without `name`. Raises MembershipError if a majority or history would be lost."""
        if name == self._state.leader:
            raise MembershipError(f"{name} leads: hand over leadership before removing it")
        left = without_member(members, name)
        reached = self._reached_voters(left)
        count = len(voters(left))
        if reached <= count // 2:
            raise MembershipError(
                f"without {name}, {count} voters are left, of which only {reached} can be reached and have their "
                "data: the cluster would lose its majority. Bring one of the others back first"
            )
        copies_min = len(regular_members(left)) // 2 + 1
        unable = self._replication.unable_followers()
        able = [other for other in left if other not in unable]
        if copies_min > max(count // 2 + 1, len(able)):
            raise MembershipError(
                f"without {name}, a payment needs {copies_min} disks, and only {', '.join(able)} can store it now. "
                "First bring back the members that are down or being refilled, or remove those"
            )
        if self._membership.history.is_partial and not self._membership.history.complete_among(left):
            raise MembershipError(
                f"{name} may have the last copy of some history: none of the other members that can be reached has "
                "all of it yet. Wait until `raftpay status` shows that one has"
            )
        return left

    def _reached_voters(self, members: Members) -> int:
        """Count the voters of a configuration that are connected and still have the data directory that it names."""
        met = self._membership.in_touch()
        return len(
            [name for name in voters(members) if name in met and met[name].incarnation == members[name].incarnation]
        )

    def _if_committable(self, members: Members) -> Members | None:
        return members if self._reached_voters(members) > len(voters(members)) // 2 else None

    # ---- by the leader itself

    def tick(self) -> None:
        """Propose an automatic membership change if one is due."""
        if not self._state.is_ready or self.is_under_way:
            return
        members = self._next()
        if members is not None:
            with contextlib.suppress(DiskFullError):  # The next tick tries again.
                self._append(MEMBERS + encode_members(members), lambda _result, _error: None)

    def _next(self) -> Members | None:
        """Return the configuration to propose now, which differs in at most one voter, or None if none is due."""
        if self._membership.is_settled:
            self._rounds.clear()
            return self._spares.look(self._replication.followers, self._state.commit_index, self._now())
        members = self._membership.members
        met = self._membership.in_touch()
        if self._state.leader is not None and self._membership.is_learner:
            return with_voter(members, self._state.leader)  # A learner that won an election becomes a voter at once.
        joined = {name: hello for name, hello in met.items() if name in members and self._has_joined(name)}
        changed = updated_from_hellos(members, joined)
        if changed is not None:
            # Propose a member's new disk or version only if it can commit. Stuck, it would bar the old disk's vote.
            return self._if_committable(changed)
        for name, member in members.items():
            if member.is_voter or name not in self._membership.heard:
                self._rounds.pop(name, None)
            elif member.incarnation and not member.is_spare and self._is_fit_to_vote(name):
                return with_voter(members, name)
        if replaced := [name for name, member in members.items() if member.is_voter and member.is_spare]:
            # If the replaced voter cannot be demoted yet, continue with the replacements that an operator requested.
            return self._demoted(members, replaced[0]) or self._as_asked(members)
        return self._as_asked(members) or self._spares.look(
            self._replication.followers, self._state.commit_index, self._now()
        )

    def _has_joined(self, name: str) -> bool:
        """Return whether a connected member may be recorded with its disk. That makes a new node count for the size."""
        is_new = is_joining(self._membership.members[name])
        return not is_new or self._try_finish_catch_up(name, self._log.journal.last_index, self._now())

    def _demoted(self, members: Members, name: str) -> Members | None:
        """Return the configuration in which the replaced member `name` no longer votes, or None if that must wait.

        It must wait while that member is the leader, and while another member is catching up to get its vote back.
        """
        if name == self._state.leader or not all(members[other].is_voter for other in intended_voters(members)):
            return None
        return self._if_committable(without_vote(members, name))

    def _as_asked(self, members: Members) -> Members | None:
        """Return the next configuration in a replacement that an operator requested, or None if none is due."""
        for name, member in members.items():
            if not member.replaces or (member.is_spare and not self._is_fit_to_vote(name)):
                continue
            if member.is_spare and not members[member.replaces].is_spare:
                return with_replacement_begun(members, old=member.replaces, new=name)
            # The old member is a copy of the history until the new one has fetched all of it.
            if not members[member.replaces].is_voter and self._has_history(name):
                with contextlib.suppress(MembershipError):  # If too few voters are reachable, a later tick tries again.
                    return self._without(members, member.replaces)
        return None

    def _has_history(self, name: str) -> bool:
        membership = self._membership
        if name == self._state.leader:
            return not membership.history.is_partial
        return membership.command_version < PARTIAL_HISTORY_VERSION or membership.history.has_up_to(
            name, membership.index
        )

    def _is_fit_to_vote(self, name: str) -> bool:
        membership = self._membership
        is_too_old = membership.members[name].command_version < membership.command_version
        return (
            name in membership.heard
            and not is_too_old
            and not self._would_hide_last_copy(name)
            and self._try_finish_catch_up(name, self._log.journal.last_index, self._now())
        )

    def _would_hide_last_copy(self, name: str) -> bool:
        """Return whether this learner and some voter lack history, and only one voter has all of it.

        Up to 0.4.0, a vote meant a full copy. So a script may wait for this vote, and then replace the next disk.
        """
        history = self._membership.history
        all_voters = voters(self._membership.members)
        lacking = sum(
            history.is_partial if other == self._state.leader else history.is_known_partial(other)
            for other in all_voters
        )
        return 0 < lacking == len(all_voters) - 1 and not history.has_up_to(name, history.needed_index)

    def _try_finish_catch_up(self, name: str, last_index: int, now_s: float) -> bool:
        """Return whether a learner can catch up with the log within an election timeout plus two round trips.

        A slower learner begins another round. It is not promoted, because commits would have to wait for it.
        """
        timeouts = self._membership.timeouts
        round_ = self._rounds.setdefault(name, CatchUpRound(last_index, now_s))
        if self._replication.followers[name].match_index < round_.target_index:
            return False
        distance_s = 2 * timeouts.round_trips_us.get(name, 0) / 1e6
        if now_s - round_.began_s < timeouts.election_timeout_min_s + distance_s:
            return True
        self._rounds[name] = CatchUpRound(last_index, now_s)
        return False
