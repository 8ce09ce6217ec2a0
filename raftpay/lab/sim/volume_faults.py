"""Data directories that change under a node: not mounted for a while, or replaced by older copies. Called by
faults.py.
"""

import copy
import random
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from raftpay.errors import DiskFullError, MembershipError
from raftpay.lab.sim.disk import PLENTY_BYTES, SimDisk
from raftpay.lab.sim.instrumented_parts import WatchedRaft
from raftpay.lab.sim.membership_changes import MembershipChanger
from raftpay.lab.sim.node import SYNC_S, SimNode, leader_of
from raftpay.lab.sim.runtime import SimScheduler
from raftpay.raft.configurations import Members
from raftpay.raft.log import align_journal
from raftpay.storage.journal import Journal, JournalOptions
from raftpay.storage.snapshots import SnapshotStore

KINDS: Final = {
    "volume": "a node, or all, run with an empty directory for a while, because volumes are not mounted",
    "copy": "a node's data directory is replaced by an older copy of itself",
}
# Share of runs that lose all volumes at once.
ALL_SHARE: Final = 0.3
# Within this time another node has told a running one that it runs on an older copy.
NOTICED_S: Final = 1.5
# How long to wait for a node that knows more than the copy holds: a dial that a fault has swallowed takes 3 s.
PUT_BACK_S: Final = 4.0
POLL_S: Final = 0.01


@dataclass(slots=True)
class Volume:
    """A disk that is not in its node, and what was known of it. last_index, incarnation: on that disk."""

    disk: SimDisk
    notes: list[Any]  # Any: as returned by Invariants.of_disks
    last_index: int = 0
    incarnation: int = 0


class VolumeFaults:
    """founders: for the operator who takes missing volumes for a reason to found the cluster again."""

    def __init__(
        self, schedule: SimScheduler, members: Sequence[SimNode], membership_changer: MembershipChanger
    ) -> None:
        self._schedule, self._members, self._membership_changer, self._invariants = (
            schedule,
            members,
            membership_changer,
            membership_changer.invariants,
        )
        self._are_all_out = False
        self._copies: list[tuple[SimNode, Volume, random.Random]] = []
        # A copy is about to be put back, or to be noticed.
        self.is_busy = False

    # ---- not mounted

    def volume(self, member: SimNode, rng: random.Random) -> Callable[[], None] | None:
        """Start with an empty directory; returns a function that mounts the right one again. None if impossible now."""
        if rng.random() < ALL_SHARE:
            return self._all_volumes()
        if self._are_all_out or not self._is_sound(member) or not self._membership_changer.may_lose(member.name):
            return None
        volume = self._take_out(member)
        self._schedule.after(rng.uniform(0.3, 1.5), self._found_again)
        stand_in = member.disk

        def mount() -> None:
            # Unless that would lose something, what the stand-in has promised meanwhile is lost with it.
            if member.disk is stand_in and self._is_sound(member) and self._membership_changer.may_lose(member.name):
                self._put_in(member, volume)
                self._membership_changer.remounted.add(member.name)

        return mount

    def _all_volumes(self) -> Callable[[], None] | None:
        present = [member for member in self._members if not member.is_absent]
        if self._are_all_out or not all(self._is_sound(member) for member in present):
            return None
        self._are_all_out = True
        volumes = [(member, self._take_out(member)) for member in present]

        def mount() -> None:
            for member, volume in volumes:
                self._put_in(member, volume)
            self._are_all_out = False

        return mount

    def _found_again(self) -> None:
        """An operator who finds a node with an empty directory founds the cluster again, which must fail."""
        process = self._members[0].process
        if process is None or not process.is_open or self._are_all_out:
            return

        def ask() -> None:
            with suppress(MembershipError, DiskFullError):
                process.raft.found(process.raft.options.founders)

        process.loop.deliver(ask)

    # ---- older copies

    def copy(self, member: SimNode, rng: random.Random) -> bool:
        """Stop the node for a backup, to be restored when all other faults are over. False if impossible now."""
        process = member.process
        if not self._is_sound(member) or process is None or not process.is_open:
            return False
        incarnation = process.hard_state.incarnation
        member.end(why="stopped for a backup")
        disk = copy.deepcopy(member.disk, {id(member): member})
        # A disk that is full now gets room again when that fault ends; its copy would stay full for ever.
        disk.capacity_bytes = PLENTY_BYTES
        last_index = last_index_of(copy.deepcopy(disk, {id(member): member}), member.world.settings.replica.journal)
        self._copies.append((member, Volume(disk, self._notes_of(member), last_index, incarnation), rng))
        return True

    def put_back(self) -> None:
        """Restore a copy, now that all other faults are over: as soon as a node knows that it lacks something."""
        self.is_busy = bool(self._copies)
        if self.is_busy:
            self._try_put_back(self._schedule.now_s + PUT_BACK_S)

    def _try_put_back(self, end_s: float) -> None:
        for member, volume, rng in self._copies:
            knowing = next((other for other in self._members if self._knows(other, member, volume)), None)
            if knowing is not None and self._is_sound(member) and self._membership_changer.may_lose(member.name):
                # Faults that are still armed would silence it, or end it before it has saved what it knows.
                assert knowing.process is not None
                knowing.process.loop.stalls = None
                knowing.disk.interrupt(0, None)
                self._put_in(member, volume)
                self._look(member, knowing, self._schedule.now_s + NOTICED_S, is_killed=rng.random() < 0.5)
                return
        self.is_busy = self._schedule.now_s < end_s
        if self.is_busy:
            self._schedule.after(POLL_S, self._try_put_back, end_s)

    def _knows(self, other: SimNode, member: SimNode, volume: Volume) -> bool:
        """Whether a running node, the leader or one of its followers, knows that the copy lacks something."""
        process, leader = other.process, leader_of(self._members)
        if (
            other is member
            or leader is None
            or process is None
            or not process.is_open
            or process.raft.leader != leader.name
        ):
            return False
        if process.loop.busy_s > POLL_S:
            return False  # A stall outlasts the end of the faults, and a stalled node tells nobody.
        # A disk that was replaced since then counts as another incarnation everywhere.
        is_same = is_counted(process.raft.members, member.name, volume.incarnation)
        assert isinstance(process.raft, WatchedRaft)
        return is_same and process.raft.known_index(member.name, volume.incarnation) > volume.last_index

    def _look(self, member: SimNode, knowing: SimNode, end_s: float, *, is_killed: bool) -> None:
        """Wait until it has taken a new incarnation; then the node that told it may be killed."""
        process = member.process
        if process is not None and process.is_open and process.hard_state.incarnation != process.first_incarnation:
            self.is_busy = False
            if is_killed:
                knowing.end(why="killed, it had noticed an older copy")
        elif self._schedule.now_s > end_s and knowing.role != "leader":
            # A leader that did not know may have filled it before it was told. Then nothing is missing.
            self.is_busy = False
        elif self._schedule.now_s > end_s:
            raise self._invariants.trace.violated(
                "older copies are noticed", f"{member.name} still has its old data directory id"
            )
        else:
            self._schedule.after(POLL_S, partial(self._look, member, knowing, end_s, is_killed=is_killed))

    # ---- disks

    def _is_sound(self, member: SimNode) -> bool:
        return member.is_sound and not member.is_absent

    def _notes_of(self, member: SimNode) -> list[Any]:  # Any: as above
        return [notes.get(member.name) for notes in self._invariants.of_disks()]

    def _take_out(self, member: SimNode) -> Volume:
        member.end(why="killed, its volume is not mounted")
        volume = Volume(member.disk, self._notes_of(member))
        member.wipe()
        return volume

    def _put_in(self, member: SimNode, volume: Volume) -> None:
        member.end(why="killed, its data directory is another one")
        member.wipe()
        member.disk = volume.disk
        member.slow_disk(SYNC_S)
        for notes, note in zip(self._invariants.of_disks(), volume.notes, strict=True):
            if note is not None:
                notes[member.name] = note


def last_index_of(disk: SimDisk, options: JournalOptions) -> int:
    """The last entry of a node that starts on this disk, which it changes. A snapshot may be ahead of the journal."""
    journal = Journal.open(disk, options)
    align_journal(journal, SnapshotStore.open(disk, options.cluster_id))
    return journal.last_index


def is_counted(members: Members, name: str, incarnation: int) -> bool:
    """Whether the configuration counts a node with that incarnation."""
    return name in members and members[name].incarnation == incarnation
