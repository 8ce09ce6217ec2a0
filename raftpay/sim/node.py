"""One simulated node: the product's `Node` on a simulated disk, network, clock and backup store.

A life begins with `start` and ends with `end`; the disk outlives it. faults.py decides which faults it meets.
"""

import random
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Final

from raftpay.archive.parquet.plain_store import PlainStore
from raftpay.errors import CorruptionError, DiskFullError, StorageError, WrongBooksError
from raftpay.lease_clock import LeaseClock
from raftpay.node.node import Node, NodeParts
from raftpay.raft.messages import AppendEntries, AppendReply, FileFetch, Heartbeat, HeartbeatReply, Message, Ping, Pong
from raftpay.raft.node import RaftParts
from raftpay.raft.options import RaftOptions
from raftpay.raft.transport import PeerEvents
from raftpay.replica.epochs import advance
from raftpay.replica.machine import COMMAND_VERSION
from raftpay.replica.replica import ReplicaParts
from raftpay.sim import clocks
from raftpay.sim.backups import Site
from raftpay.sim.contacts import Contacts
from raftpay.sim.history import History, watched
from raftpay.sim.invariants import Invariants
from raftpay.sim.life import NEXT_COMMAND_VERSION, Life, WatchedMachine, WatchedReplica
from raftpay.sim.loop import Schedule
from raftpay.sim.network import Network, SimLinks
from raftpay.sim.scrubs import WatchedScrubbing
from raftpay.sim.settings import CLUSTER, EPOCH_NS, Layout, Settings, client_address, cluster_config, peer_address
from raftpay.sim.sickness import STEP_ASIDE_S, Asides
from raftpay.sim.sockets import ConnectedLoop, Sockets
from raftpay.sim.talk import TALKED_ABOUT, Talk
from raftpay.sim.threads import Host, SimSteps, SimSyncs
from raftpay.sim.watched import FETCH, WatchedArchive, WatchedHardState, WatchedRaft, WatchedStore
from raftpay.sim.watched_journal import WatchedJournal
from raftpay.storage.sim_disk import PowerLossError, SimDelays, SimDisk
from raftpay.storage.snapshots import FOLDER

# After stopping for damage so often a node needs another disk, as its message tells the operator.
DAMAGE_STOPS_MAX: Final = 3
# So that a fault often strikes while an entry is in flight.
SYNC_S: Final = (0.0002, 0.03)
# The vast majority of messages; only the invariants check them.
_MOST: Final = (Heartbeat, HeartbeatReply, AppendEntries, AppendReply, Ping, Pong)


@dataclass(frozen=True, slots=True)
class World:
    """What all nodes share.

    names: of the founders.
    """

    schedule: Schedule
    network: Network
    sockets: Sockets
    history: History
    invariants: Invariants
    talk: Talk
    rng: random.Random
    names: list[str]
    settings: Settings
    site: Site
    layout: Layout = field(default_factory=Layout)


class SimNode:
    """A node through all its lives.

    is_damaged: something on its disk is wrong, or was and may not be repaired yet. is_threatened: that may happen at
        any moment.
    is_astray: a write went elsewhere, in this life or, if none is running, in the last one. astray_start: the number of
        the start in whose life that last happened.
    sync_s: shortest and longest duration of its fsyncs. wall_offset_ns: how far its wall clock is off.
    clock_right_s: when it was last set right.
    clock_error_max_s: as configured. altered_row: of the account whose balance was corrupted in its memory.
    damage_stops: how often it has stopped because this disk is damaged. is_corrupt: it refuses to start for that
        reason, or has stopped too often; it stays down until it gets another disk. is_absent: it is not a member, and
        does not run. is_off: its whole site is down.
    is_cut_by_power: whether power loss rather than a kill ends it within a coming write, if that is armed.
    ambushes: what happens, once, when the node starts an act.
    on_end: called when its process has ended, with whether it may start again.
    """

    def __init__(self, world: World, name: str, seed: int, *, is_absent: bool = False) -> None:
        self.world, self.name = world, name
        self.disk = self._new_disk(seed)
        self.life: Life | None = None
        self.sync_s = SYNC_S
        self.clock_drift = 0.0
        self.wall_offset_ns = 0
        self.clock_right_s = float("-inf")
        self.clock_error_max_s = 10.0
        self.altered_row: int | None = None
        self.is_damaged = False
        self.is_threatened = False
        self.is_astray = False
        self.astray_start = 0
        self.is_corrupt = False
        self.damage_stops = 0
        self.is_absent, self.is_off = is_absent, False
        # The newest version of commands that its program knows. An added node has the newest program.
        self.release = NEXT_COMMAND_VERSION if is_absent else COMMAND_VERSION
        self.is_cut_by_power = False
        self.ambushes: dict[str, Callable[[], None]] = {}
        self.on_end: Callable[[bool], None] = lambda _may_start: None
        self.starts = 0
        self.rng = random.Random(seed)

    # ---- lives

    def start(self) -> None:
        """Start a life, if none is running and the disk allows it."""
        if self.life is not None or self.is_corrupt or self.is_absent or self.is_off:
            return
        self.starts += 1
        rate = 1.0 + self.clock_drift * self.rng.uniform(-1.0, 1.0)
        loop = ConnectedLoop(  # type: ignore[abstract]  # nothing calls the rest of a loop
            self.world.sockets,
            client_address(self.name),
            rate=rate,
            offset_s=self.rng.uniform(100.0, 10_000.0),
        )
        self.life = life = Life(self.name, loop, self.release)
        loop.after_turn = partial(self.after_turn, life)
        self.world.invariants.trace.note("start", self.name)
        loop.deliver(self._open, life)

    def _open(self, life: Life) -> None:
        try:
            self._open_disk(life)
            self._join(life)
        except CorruptionError as error:
            if not self.is_damaged and self.altered_row is None:
                raise self.world.invariants.trace.violated(
                    "durability", f"{self.name} refuses to start, undamaged: {error}"
                ) from error
            self.is_corrupt = True
            self.world.invariants.counts.refusals += 1
            self.end(why=f"refuses to start: {error}")
        except StorageError as error:  # no room to start; tried again later
            self.end(why=str(error))

    def begins(self, act: str) -> None:
        """The node starts something that a fault may be waiting for."""
        ambush = self.ambushes.pop(act, None)
        if ambush is not None:
            ambush()

    def _open_disk(self, life: Life) -> None:
        invariants = self.world.invariants
        self.begins("start")
        life.replica = replica = WatchedReplica.open(self.disk, self.world.settings.replica, self._parts(life))
        life.journal, life.hard_state, life.snapshots = replica.journal, replica.hard_state, replica.snapshots
        life.first_incarnation = replica.hard_state.incarnation
        replica.snapshots.counts = invariants.counts
        for part in (replica.journal, replica.hard_state, replica.snapshots, replica.archive):
            part.on_act = self.begins
        invariants.starting(life, is_damaged=self.is_damaged, is_read=self.astray_start < self.starts)
        life.journal.is_damaged = lambda: self.is_damaged
        self.is_astray = False

    def _parts(self, life: Life) -> ReplicaParts:
        invariants = self.world.invariants
        return ReplicaParts(
            journal=WatchedJournal.open,
            hard_state=partial(WatchedHardState.open, draw=lambda: self.rng.getrandbits(62) + 1),
            snapshots=WatchedStore.open,
            archive=partial(WatchedArchive.open, store=PlainStore()),
            machine=partial(WatchedMachine, life=life, invariants=invariants),
            raft=WatchedRaft,
            steps=lambda _loop: SimSteps(self._host(life)),
            scrubbing=partial(WatchedScrubbing, name=self.name, invariants=invariants, on_whole=self._is_whole),
        )

    def _host(self, life: Life) -> Host:
        return Host(self.world.schedule, self.world.rng, life.loop, partial(self.after_turn, life))

    def _join(self, life: Life) -> None:
        world, loop = self.world, life.loop
        known = {name: peer_address(name) for name in [*world.names, self.name]}
        options = RaftOptions(
            self.name,
            CLUSTER,
            known,
            heartbeat_s=world.settings.heartbeat_s,
            append_bytes_max=4096,
            founders=tuple(world.names),
            spares=world.layout.spares,
            replace_after_s=world.layout.replace_after_s,
            zones=world.layout.zones,
            command_version=life.release,
            clock_error_max_s=self.clock_error_max_s,
            step_aside_s=STEP_ASIDE_S,
        )

        contacts = life.contacts = Contacts(options, world.invariants.trace, loop.reading)
        asides = Asides(self.name, world.invariants.trace, world.invariants.counts)

        def received(peer: str, message: Message) -> None:
            contacts.received(life.raft, message)
            if isinstance(message, HeartbeatReply) and message.term == life.raft.term:
                life.heard_s[peer] = world.schedule.now_s
            life.events.received(peer, message)
            if isinstance(message, HeartbeatReply | AppendReply):
                contacts.answered(life.raft, peer, message)
            elif isinstance(message, Ping):
                asides.received(peer, message)

        def hung_up(peer: str) -> None:
            contacts.hung_up(life.raft, peer)
            life.events.hung_up(peer)

        def links(options: RaftOptions, events: PeerEvents) -> SimLinks:
            life.events = events
            host = world.network.attach(loop, options, replace(events, received=received, hung_up=hung_up))
            return SimLinks(world.network, host, self._sending)

        parts = RaftParts(
            links=links,
            syncs=lambda _loop, done: SimSyncs(self._host(life), lambda: self.sync_s, done),
            rng=random.Random(self.rng.getrandbits(64)),
            clock_ns=self._wall_clock_ns,
            cpu_s=lambda: 0.0,
        )
        life.replica.join(options, parts)
        life.raft = raft = life.replica.raft
        raft.watch_asides(asides.stepping_aside)
        raft.on_propose = partial(self._proposing, life)
        raft.on_act, raft.heir, life.journal.commit_index = self.begins, lambda: life.heir, lambda: raft.commit_index
        raft.failure.add_done_callback(lambda future: self._failed(future.result()))
        life.node = self._make_node(life)
        life.is_open = True
        loop.create_task(life.node.take_part())

    def _proposing(self, life: Life, payload: bytes) -> None:
        epoch = life.replica.machine.epoch
        after, command = advance(epoch, payload)
        # What closed books follow has times of its own.
        if epoch.is_open and command is not None:
            clocks.check(self.world.invariants.trace, self, command, self._true_ns(), suspended_s=life.loop.suspended_s)
        elif after.is_open and not epoch.is_open:
            self.world.site.on_open(life.replica.ledger.time)

    def _make_node(self, life: Life) -> Node:
        """The product's node, with requests and answers recorded."""
        world, site = self.world, self.world.site

        def state() -> tuple[int, int, int]:
            return life.replica.ledger.time, life.raft.applied_index, life.replica.jobs.count

        config = cluster_config([*world.names, self.name], world.settings.commit, site.backup, site.standby)
        outside = site.way.outside(self._host(life), self.name, site.knock)
        outside = replace(outside, lease_clock=partial(LeaseClock, life.loop.boot_clock_ns, self._wall_clock_ns))
        if site.has_own_clocks:
            outside = replace(outside, clock_ns=lambda: max(0, site.way.clock_ns() + self.wall_offset_ns))
        watch = partial(watched, world.history, state=state, is_altered=lambda: self.altered_row is not None)
        parts = NodeParts(outside, watch)
        return Node(config, self.name, life.replica, parts, ExitStack())

    def _is_whole(self) -> None:
        """Nothing on its disk is damaged any more: treat it as if it never was."""
        if self.is_damaged:
            self.world.invariants.trace.note("whole again", self.name)
            self.world.invariants.counts.healed += 1
            self.is_damaged = self.is_astray = False
            self.damage_stops = 0

    def hand_over(self, heir: str = "") -> bool:
        """Make it hand over leadership, to this node or to any that has everything. False if it is not running."""
        life = self.life
        if life is None or not life.is_open or life.raft.failure.done():
            return False

        async def transfer() -> None:
            life.heir = heir
            await life.raft.transfer_leadership(1.0)
            life.heir = ""

        life.loop.deliver(lambda: life.loop.create_task(transfer()))
        return True

    def end(self, *, why: str, is_power_lost: bool = False) -> None:
        """End the process: by a kill, or by a power loss, which takes what was not synced."""
        life, self.life = self.life, None
        if life is None:
            return
        self.world.invariants.trace.note("end", self.name, why)
        life.loop.die()
        if life.is_open:
            self.world.invariants.ending(life)
            life.journal.invariants = None
        self.world.network.detach(self.name, is_power_lost=is_power_lost)
        self.disk.interrupt(0, None)
        # If a misdirected write is then lost as well, recovery.py cannot tell it from a torn tail.
        if is_power_lost and not self.is_astray:
            self.disk.crash()
        self.world.sockets.end(life.loop.host, is_power_lost=is_power_lost)
        self.on_end(not self.is_corrupt)

    def _failed(self, error: Exception) -> None:
        """The engine has stopped itself. That is correct after a disk error, and only then."""
        if self.life is not None and self.life.loop.is_cut:
            return  # after_turn ends this life.
        if isinstance(error, WrongBooksError) and self.altered_row is not None:
            self.world.invariants.counts.wrong_books += 1
            self.end(why=f"stops: {error}")
            return
        is_of_damage = isinstance(error, CorruptionError) or isinstance(error.__cause__, CorruptionError)
        if isinstance(error, DiskFullError) or (is_of_damage and self.is_damaged):
            self.damage_stops += is_of_damage
            if self.damage_stops >= DAMAGE_STOPS_MAX:
                self.is_corrupt = True
                self.world.invariants.counts.refusals += 1
            self.end(why=f"stops: {error}")
            return
        raise self.world.invariants.trace.violated(
            "the engine keeps running", f"{self.name} stopped: {error!r}"
        ) from error

    def after_turn(self, life: Life) -> None:
        if life is not self.life:
            return
        if life.loop.is_cut:
            self.end(why="within a write", is_power_lost=self.is_cut_by_power)
        elif life.is_open:
            standing = self.world.invariants.turned(life)
            if life.role_seen == "leader":
                life.contacts.turned(life.raft, standing)
            if life.node.shipping is not None:
                self.world.site.on_shipped(life.node.shipping.shipped_index)

    def cut_soon(self, after: int, *, is_power_lost: bool) -> None:
        """End the process within a write or fsync, after so many others."""
        self.is_cut_by_power = is_power_lost
        self.disk.interrupt(after, PowerLossError())

    def _cut(self) -> None:
        if self.life is not None:
            self.life.loop.is_cut = True

    def _sending(self, receiver: str, message: Message) -> None:
        life = self.life
        if life is not None:
            self.world.invariants.sending(life, receiver, message)
            if isinstance(message, _MOST):
                return
            life.contacts.sending(message)
            if isinstance(message, TALKED_ABOUT):
                self.world.talk.sending(life, receiver, message)
            elif isinstance(message, FileFetch) and message.name.startswith(FOLDER) and not message.offset:
                self.begins(FETCH)

    def _new_disk(self, seed: int) -> SimDisk:
        return SimDisk(seed, on_delay=self._disk_delayed, on_interruption=self._cut)

    def wipe(self) -> None:
        """End the process; the next one finds an empty disk."""
        self.end(why="killed, its disk is replaced")
        self.disk = self._new_disk(self.rng.getrandbits(64))
        self.is_damaged = self.is_threatened = self.is_astray = self.is_corrupt = False
        self.damage_stops, self.altered_row = 0, None
        self.world.invariants.forget(self.name)

    # ---- clocks and disk

    @property
    def is_sound(self) -> bool:
        """Whether nothing is wrong on its disk or in its memory, or about to be."""
        return not (self.is_damaged or self.is_threatened or self.is_corrupt or self.altered_row is not None)

    @property
    def is_scrubbed(self) -> bool:
        """Whether it reads its disk again and again, to find and repair damage."""
        return self.world.settings.replica.scrub.rate_bytes_max > 0

    def _wall_clock_ns(self) -> int:
        # The kernel's clocks do not go beyond these nanoseconds either.
        return min(max(self._true_ns() + self.wall_offset_ns, -(2**63)), 2**63 - 1)

    def _true_ns(self) -> int:
        return EPOCH_NS + int(self.world.schedule.moment_s * 1e9)

    def slow_disk(self, sync_s: tuple[float, float]) -> None:
        """Set how long fsyncs of the journal take; those of the hard state block the loop."""
        self.sync_s = sync_s
        self.disk.delays = SimDelays(sync_s=sync_s[1] / 4 if sync_s is not SYNC_S else 0.0)

    def _disk_delayed(self, seconds: float) -> None:
        life = self.life
        if life is not None and self.world.schedule.running is life.loop:
            life.loop.spend(seconds)

    @property
    def role(self) -> str:
        """leader, follower, candidate, or down."""
        life = self.life
        return life.role_seen if life is not None and life.is_open else "down"


def leader_of(members: Sequence[SimNode]) -> SimNode | None:
    """The leader in the highest term, or None."""
    leading = [member for member in members if member.role == "leader"]
    return max(leading, key=lambda member: member.life.raft.term if member.life else 0, default=None)
