"""Faults of simulated nodes and links that last until they are lifted, such as a frozen process or a thin link.

Each of these *conditions* is a method of `LastingConditions`, and `lift` ends them all. lasting_faults.py draws some of
them for a seed. tests/lab/sim/test_fault_matrix.py tries them alone and in pairs.
"""

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from itertools import permutations
from typing import Final

from raftpay_lab.sim.faults.slow_nodes import throttle
from raftpay_lab.sim.settings import client_address
from raftpay_lab.sim.world.cluster import SimCluster
from raftpay_lab.sim.world.disk import PLENTY_BYTES
from raftpay_lab.sim.world.network import LinkProfile
from raftpay_lab.sim.world.node import SYNC_S, SimNode

# A condition that the node could undo by itself is imposed again at this interval.
_REPEAT_EVERY_S: Final = 0.2
_FOR_EVER_S: Final = 1e6
# A real node times an idle disk with fsyncs of its own. It pauses at most this long between two such probes.
_PROBE_PAUSE_S: Final = 1.0
_HOUR_NS: Final = 3600 * 10**9
# A link's round trip rises in this many steps of 0.1 s. A sudden jump would look like a brief loss of the link.
_LAG_STEPS: Final = 50
_WIDE_LINK: Final = LinkProfile(round_trip_s=0.0006, bytes_s=1e9, narrow_bytes_s=1e9, is_deep=False)


class LastingConditions:
    """Imposes conditions on the nodes and links of `cluster`."""

    def __init__(self, cluster: SimCluster) -> None:
        self._cluster = cluster
        self._world = cluster.world
        self._network = cluster.world.network
        # The functions that undo the imposed conditions. `lift` calls them in reverse order.
        self._endings: list[Callable[[], object]] = []
        # For each stuck node, the function that lets it apply entries again.
        self._resumes: dict[str, Callable[[], None]] = {}
        self._lift_count = 0

    def lift(self) -> None:
        self._lift_count += 1
        self._endings += self._resumes.values()
        self._resumes.clear()
        while self._endings:
            self._endings.pop()()

    def _after(self, seconds: float, action: Callable[[], object]) -> None:
        """Do something later, unless the conditions are lifted before."""
        lift_count = self._lift_count

        def act_unless_lifted() -> None:
            if lift_count == self._lift_count:
                action()

        self._world.schedule.after(seconds, act_unless_lifted)

    # ---- the conditions of a node

    def switch_off(self, member: SimNode) -> None:
        member.is_off = True
        # A node that is damaged, or about to be, is only killed, because a power loss could make its damage look like a
        # torn write.
        member.end(why="its machine is off for good", is_power_lost=member.is_sound)
        self._endings.append(self._cluster.switch_on)

    def freeze(self, member: SimNode) -> None:
        """Stop the process. Its kernel still accepts connections."""
        if member.process is None:
            self.switch_off(member)
            return
        member.process.loop.pause()
        self._endings.append(member.process.loop.resume)

    def slow_disk(self, member: SimNode, sync_s: float = 3.0) -> None:
        """Let each fsync take `sync_s`. Also report such fsyncs to the health monitor, as the idle probes would."""

        def end_probe() -> None:
            if (process := member.process) is not None and process.is_open:
                process.loop.deliver(process.raft.health.fsyncs.add, sync_s)
            self._after(_PROBE_PAUSE_S + sync_s, end_probe)

        self._set_sync_time(member, sync_s)
        self._after(_PROBE_PAUSE_S + sync_s, end_probe)

    def _set_sync_time(self, member: SimNode, sync_s: float) -> None:
        self._endings.append(partial(member.slow_disk, SYNC_S))
        member.slow_disk((sync_s, sync_s))

    def hang_disk(self, member: SimNode) -> None:
        """Let no fsync end. The event loop runs on until it makes an fsync itself, as for a new term."""
        self._endings.append(partial(member.end, why="killed, its disk has hung"))
        self._set_sync_time(member, _FOR_EVER_S)

    def fill_disk(self, member: SimNode) -> None:
        """Take every free byte, also those that the node frees later. The journal notices that at once."""

        def fill() -> None:
            if (process := member.process) is not None and process.is_open:
                process.journal._allocator.is_full = True
            # Shrink the capacity to exactly the space in use.
            member.disk.capacity_bytes = PLENTY_BYTES
            member.disk.capacity_bytes -= member.disk.free_bytes()
            self._after(_REPEAT_EVERY_S, fill)

        fill()
        self._endings.append(lambda: setattr(member.disk, "capacity_bytes", PLENTY_BYTES))

    def starve(self, member: SimNode, stalled_share: float) -> None:
        """Take the fraction `stalled_share` of the processor time away from the process."""
        assert member.process is not None
        self._endings.append(throttle(self._world.schedule, member.process.loop, stalled_share))

    def block_client_port(self, member: SimNode) -> None:
        self._add_to(self._world.sockets.blocked, client_address(member.name))

    def set_clock_ahead(self, member: SimNode) -> None:
        member.wall_offset_ns = _HOUR_NS
        self._endings.append(partial(setattr, member, "wall_offset_ns", 0))

    def refill_for_ever(self, member: SimNode) -> None:
        """Restart the node on an empty disk, and let no file reach it."""
        self._add_to(self._network.starved_of_files, member.name)
        member.wipe()
        member.start()

    def stop_applying(self, member: SimNode) -> None:
        """Pause applying on the node, and again whenever it has restarted or some finished work has resumed it."""
        if (process := member.process) is not None and process.is_open:
            self._resumes[member.name] = partial(process.loop.deliver, process.raft.pause_applying())
        self._after(_REPEAT_EVERY_S, partial(self.stop_applying, member))

    # ---- the conditions of a link

    def block(self, sender: str, receiver: str) -> None:
        """Lose the packets in one direction."""
        self._network.block(sender, receiver)
        self._endings.append(partial(self._network.unblock, sender, receiver))

    def cut(self, one: str, other: str) -> None:
        """Lose the packets in both directions."""
        self.block(one, other)
        self.block(other, one)

    def delay(self, one: str, other: str, way_s: tuple[float, float]) -> None:
        """Let each message take a time in this range, in both directions."""
        for way in ((one, other), (other, one)):
            self._network.slow_ways[way] = way_s
            self._endings.append(partial(self._network.slow_ways.pop, way, None))

    def lag(self, one: str, other: str, round_trip_s: float) -> None:
        """Raise the round trip over five seconds, as when a queue builds up."""
        for step in range(1, _LAG_STEPS + 1):
            way_s = round_trip_s / 2 * step / _LAG_STEPS
            self._after(step / 10, partial(self.delay, one, other, (way_s, way_s * 1.01)))

    def drop_large_packets(self, one: str, other: str) -> None:
        self._add_to(self._network.black_holes, (one, other))
        self._add_to(self._network.black_holes, (other, one))

    def thin(self, one: str, other: str, bytes_s: float, *, is_deep: bool = False) -> None:
        """Limit the bandwidth. Heartbeats and pings overtake the entries, unless the link's buffers are deep."""
        network = self._network
        # A network without `wires` has no limits on bandwidth. Once it has any, it needs one for every link.
        network.wires = network.wires or dict.fromkeys(permutations(self._world.names, 2), _WIDE_LINK)
        for way in ((one, other), (other, one)):
            self._endings.append(partial(network.wires.update, {way: network.wires[way]}))
            network.wires[way] = replace(network.wires[way], bytes_s=bytes_s, is_deep=is_deep)

    def _add_to[Place](self, affected: set[Place], place: Place) -> None:
        affected.add(place)
        self._endings.append(partial(affected.discard, place))
