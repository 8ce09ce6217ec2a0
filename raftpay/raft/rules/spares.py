"""Decides when a spare node replaces a failed voter. member_changes.py then makes the change.

A leader decides from what it has seen in its own term, by its monotonic clock. All of these must be true:
1. The voter has not answered for `replace_after_s`, which is longer than a reboot. A new leader counts from zero.
2. All other voters are responsive, because the cluster has one more voter during the replacement.
3. No operator has paused automatic replacements.
4. The spare has kept up with the log for a minute, because commits will have to wait for it.
5. The spare has reached the backup target. Otherwise it could not acknowledge writes as a leader. It also has all
   history, because the voter that it replaces may never return.
6. No zone gains a majority of the voters.
7. The spare and the other voters have answered just now. If one had died a moment ago, the change would stop payments.
"""

from collections import deque
from collections.abc import Mapping
from typing import Final

from raftpay.raft.configurations import Members, Replaced, intended_voters, with_replacement_begun
from raftpay.raft.host import RaftHost
from raftpay.raft.options import RaftOptions
from raftpay.raft.rules.cross_checks import ClusterClock
from raftpay.raft.rules.membership import Membership
from raftpay.raft.rules.replication import FollowerProgress

# A spare must have kept up with the log for _CURRENT_S, lagging by at most _LAG_S. Both are capped at half of
# `replace_after_s`.
_CURRENT_S: Final = 60.0
_LAG_S: Final = 5.0
_CHECKS_PER_LAG: Final = 10
# A spare must be unusable for this long before that is reported, so that restarting a spare raises no alarm.
_REPORT_AFTER_S: Final = 30.0


class SparePolicy:
    """Watches the followers on a leader, and picks a spare to replace a voter that has stopped answering.

    `outlook` tells the operator when a silent voter will be replaced, or why not. It is "" if no voter is silent or
    there are no spares.
    """

    _host: RaftHost

    def __init__(self, options: RaftOptions, membership: Membership, clocks: ClusterClock) -> None:
        self._membership = membership
        self._clocks = clocks
        self._after_s = options.replace_after_s
        self._current_min_s, self._lag_s = (min(time_s, self._after_s / 2) for time_s in (_CURRENT_S, _LAG_S))
        self.begin_term()

    def start(self, host: RaftHost) -> None:
        self._host = host

    def begin_term(self) -> None:
        self.outlook = ""
        self._checked_s = float("-inf")
        # The leader's commit index at each of the recent checks, oldest first.
        self._commit_indexes: deque[int] = deque(maxlen=_CHECKS_PER_LAG)
        self._current_since_s: dict[str, float] = {}
        self._silent_s: dict[str, float] = {}
        self._unusable_since_s: dict[str, float] = {}

    @property
    def problem(self) -> str:
        """Tell the operator which spares could not take over, and why. Return "" if all of them could."""
        members = self._membership.members
        problems = []
        for name, since_s in self._unusable_since_s.items():
            member = members.get(name)
            is_silent = self._silent_s[name] >= self._lag_s
            if member is None:
                continue
            if member.replaced is not None and (is_silent or name not in self._membership.heard):
                problems.append(f"{name} was replaced by {member.replaced.by}, and does not answer")
            elif self._checked_s - since_s >= min(_REPORT_AFTER_S, self._after_s):
                why = "has not seen the backup target" if name in self._current_since_s else "lags behind the log"
                why = "is still fetching history" if self._membership.history.is_known_partial(name) else why
                problems.append(f"{name} {'does not answer' if is_silent else why}")
            else:
                continue
            if 0 < member.command_version < min(members[other].command_version for other in intended_voters(members)):
                problems[-1] += f". It holds the cluster at command version {member.command_version}"
        return ". ".join(problems)

    def look(self, followers: Mapping[str, FollowerProgress], commit_index: int, now_s: float) -> Members | None:
        """Check the followers, and return the configuration that starts a replacement if one is due."""
        if now_s < self._checked_s + self._lag_s / _CHECKS_PER_LAG:
            return None
        if now_s > self._checked_s + self._lag_s:
            # The last check was long ago, so this process may have been frozen. Start timing the spares again.
            self._current_since_s = {}
        self._checked_s = now_s
        self._commit_indexes.append(commit_index)
        self._silent_s = {name: now_s - progress.heard_s for name, progress in followers.items()}
        self._current_since_s = {
            name: self._current_since_s.get(name, now_s)
            for name, progress in followers.items()
            if self._silent_s[name] < self._lag_s and progress.match_index >= self._commit_indexes[0]
        }
        self._unusable_since_s = {
            name: self._unusable_since_s.get(name, now_s)
            for name in self._spares()
            if name not in self._current_since_s
            or not self._host.has_peer_seen_target(name)
            or self._membership.history.is_known_partial(name)
        }
        decided = self._decide(self._membership.members)
        self.outlook = decided if isinstance(decided, str) else ""
        return None if isinstance(decided, str) else decided

    def _spares(self) -> list[str]:
        """Return the usable spares. Neither member of a replacement that an operator has requested is one."""
        members = self._membership.members
        leaving = {member.replaces for member in members.values()}
        return [name for name, one in members.items() if one.is_spare and not one.replaces and name not in leaving]

    def _decide(self, members: Members) -> Members | str:
        spares = self._spares()
        silent = [name for name in intended_voters(members) if self._silent_s.get(name, 0.0) >= self._lag_s]
        if not spares or not silent:
            return ""
        gone = max(silent, key=self._silent_s.__getitem__)
        others = [name for name in intended_voters(members) if name != gone]
        if missing := self._missing(others):
            return f"No spare replaces {gone} until {', '.join(missing)} is back as a voter"
        if self._host.is_automation_paused():
            return f"No spare replaces {gone} during maintenance"
        flaws = {spare: self._flaw(spare, gone, others) for spare in spares}
        if all(flaws.values()):
            return f"No spare can replace {gone}: " + "; ".join(f"{name} {flaw}" for name, flaw in flaws.items())
        spare = min((name for name in spares if not flaws[name]), key=lambda name: self._neighbours(name, others))
        if not self._is_gone(gone):
            return f"The spare {spare} replaces {gone} in {self._after_s - self._silent_s[gone]:.0f} s"
        if not all(map(self._has_just_answered, [spare, *others])):
            return f"The spare {spare} replaces {gone} as soon as it and all other voters answer"
        evidence = (
            f"{gone} silent for {self._silent_s[gone]:.0f} s; {', '.join(others)} in touch; "
            f"{spare} current for {self._current_s(spare):.0f} s"
        )
        why = Replaced(spare, self._clocks.agreed_ns or self._clocks.wall_ns(), evidence)
        return with_replacement_begun(members, old=gone, new=spare, why=why)

    def _is_gone(self, name: str) -> bool:
        return self._silent_s[name] >= self._after_s

    def _has_just_answered(self, name: str) -> bool:
        membership = self._membership
        return (
            name in membership.in_touch() and self._silent_s.get(name, 0.0) < membership.timeouts.election_timeout_min_s
        )

    def _missing(self, others: list[str]) -> list[str]:
        followers = (name for name in others if name in self._silent_s)
        return [name for name in followers if self._silent_s[name] >= self._lag_s or not self._membership.counts(name)]

    def _flaw(self, spare: str, gone: str, others: list[str]) -> str:
        if not self._is_current(spare):
            return f"has not kept up with the log for the last {self._current_min_s:g} s"
        if not self._host.has_peer_seen_target(spare):
            return "has not seen the backup target"
        if self._membership.history.is_known_partial(spare):
            return "is still fetching history"
        if self._gives_majority(spare, gone, others):
            return f"would give the zone {self._membership.zone_of(spare)} a majority"
        return ""

    def _current_s(self, name: str) -> float:
        return self._checked_s - self._current_since_s.get(name, self._checked_s)

    def _is_current(self, spare: str) -> bool:
        return self._current_s(spare) >= self._current_min_s

    def _gives_majority(self, spare: str, gone: str, others: list[str]) -> bool:
        half = (len(others) + 1) // 2
        return self._neighbours(spare, [*others, gone]) <= half < self._neighbours(spare, [*others, spare])

    def _neighbours(self, spare: str, names: list[str]) -> int:
        """Count how many of the named members are in the same zone as the spare."""
        zone_of = self._membership.zone_of
        return sum(zone_of(name) == zone_of(spare) != "" for name in names)
