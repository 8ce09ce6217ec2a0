"""Runs a fleet against simulated nodes whose requests, handshakes and links take time, and demands that it recovers.

The nodes have the product's timeouts. Their capacity is scaled down to a few hundred payments a second.
"""

import asyncio
import random
from collections.abc import Awaitable, Callable
from contextlib import closing
from dataclasses import replace
from itertools import permutations
from typing import Final

from raftpay import AsyncClient, Transfer
from raftpay.client.routing import Router
from raftpay.config import CommitConfig, LimitsConfig, ScrubConfig
from raftpay.raft.state_machine import SnapshotOptions
from raftpay_lab.sim.scenarios.backup_scenario import BackupScenario
from raftpay_lab.sim.scenarios.fleet import ACCOUNTS, BALLAST, BANK, Fleet
from raftpay_lab.sim.settings import JOURNAL_OPTIONS, UNSEALED, SimSettings, client_address
from raftpay_lab.sim.simulation import SimPlan, Simulation, without_logs_and_gc
from raftpay_lab.sim.world.network import LinkProfile
from raftpay_lab.sim.world.node import leader_of
from raftpay_lab.sim.world.sockets import ConnectedLoop

CLIENTS: Final = 40
# A simulated command has a high fixed cost, so the small ones that overtake leave less goodput than on real nodes.
GOODPUT_SHARE_MIN: Final = 0.6
RECOVERY_S_MAX: Final = 3.0
_LINK: Final = LinkProfile(round_trip_s=0.002, bytes_s=100_000, narrow_bytes_s=100_000, is_deep=False)
_HANDSHAKE_S: Final = 0.002
_READ_S: Final = 0.0002
_BALLAST: Final = 7
_RUN_S_MAX: Final = 300.0


class FleetRun:
    """One cluster and its fleet. Pass `run` one of the methods below it. It raises ViolationError."""

    def __init__(self, seed: int, nodes: int = 3) -> None:
        self._rng = random.Random(seed)
        self._names = [f"n{number + 1}" for number in range(nodes)]
        drawn = SimSettings.draw(self._rng, ScrubConfig(), first_number=0)
        journal = replace(JOURNAL_OPTIONS, segment_bytes=1 << 20)
        replica = replace(drawn.replica, journal=journal, snapshots=SnapshotOptions(), sizes=UNSEALED)
        settings = SimSettings(0.05, replica, CommitConfig(command_events_max=128), LimitsConfig())
        plan = SimPlan(seed, nodes, kinds=(), scenario=BackupScenario())
        links = dict.fromkeys(permutations(self._names, 2), _LINK)
        self._simulation = Simulation(plan, links=links, settings=settings)
        self._simulation.sockets.handshake_s = _HANDSHAKE_S
        self._simulation.sockets.read_s = _READ_S
        self._loop = ConnectedLoop(self._simulation.sockets, "127.0.0.4:1", rate=1.0, offset_s=0.0)  # type: ignore[abstract]  # nothing calls the rest of a loop

    def run(self, trouble: Callable[["FleetRun", Fleet, float], Awaitable[None]]) -> None:
        simulation = self._simulation
        tasks: list[asyncio.Task[None]] = []
        with closing(simulation), without_logs_and_gc():
            try:
                simulation.cluster.start()
                simulation.cluster.bootstrap()
                self._loop.deliver(lambda: tasks.append(self._loop.create_task(self._endure(trouble))))
                simulation._pass_time(_RUN_S_MAX, tasks[0].done)
                tasks[0].result()
            finally:
                self._loop.die()

    async def burst(self, fleet: Fleet, capacity: float) -> None:
        terms = len(self._simulation.invariants.leaders)
        await fleet.offer(2.5 * capacity, 5)
        share = await fleet.offer(2.5 * capacity, 5) / capacity
        self._demand(share >= GOODPUT_SHARE_MIN, f"in a burst, goodput was {share:.2f} of {capacity:.0f} a second")
        self._demand(len(self._simulation.invariants.leaders) == terms, "load alone caused an election")

    async def frozen_leader(self, fleet: Fleet, capacity: float) -> None:
        await fleet.offer(capacity / 3, 1)
        leader = leader_of(self._simulation.members)
        assert leader is not None
        assert leader.process is not None
        leader.process.loop.pause()

    async def frozen_cluster(self, fleet: Fleet, capacity: float) -> None:
        loops = [member.process.loop for member in self._simulation.members if member.process is not None]
        for loop in loops:
            loop.pause()
        await fleet.offer(capacity / 2, self._rng.uniform(2, 6))
        for loop in loops:
            loop.resume()

    async def slow_batch(self, fleet: Fleet, capacity: float) -> None:
        """Send a batch that needs about 20 s to cross a link, which is longer than any timeout of nodes or clients."""
        notes = {"purpose": "p" * 200}
        batch = [Transfer(f"slow-{number}", BANK, BALLAST, 1, metadata=notes) for number in range(8000)]
        began_s = self._loop.time()
        paying = self._loop.create_task(self._client().create_transfers(batch, deadline_s=60))
        while not paying.done():
            await fleet.offer(capacity / 30, 1)
        took_s = self._loop.time() - began_s
        assert took_s > 16, "the batch must be slow"
        self._demand(paying.exception() is None, f"a slow batch ended with {paying.exception()!r}")
        self._demand(not any(paying.result().numbers), "a slow batch was logged twice")

    async def _endure(self, trouble: Callable[["FleetRun", Fleet, float], Awaitable[None]]) -> None:
        await self._client().create_accounts(ACCOUNTS)
        fleet = Fleet([self._client() for _ in range(CLIENTS)], self._rng, ballast=_BALLAST)
        await fleet.offer(CLIENTS, 2)
        capacity = await fleet.measure_capacity(2)
        await trouble(self, fleet, capacity)
        ended_s = self._loop.time()
        await fleet.offer(capacity / 3, 2 * RECOVERY_S_MAX)
        await fleet.finish()
        normal_s = fleet.normal_after_s(ended_s)
        self._demand(normal_s <= RECOVERY_S_MAX, f"goodput was normal only {normal_s} s after the trouble")
        for what, count in (await fleet.audit(self._client())).items():
            if count:
                raise self._simulation.trace.violated("outcomes", f"{count} payments were {what}")

    def _client(self) -> AsyncClient:
        addresses = [*map(client_address, self._names)]
        client = AsyncClient(addresses)
        client._router = Router(addresses, self._rng)
        return client

    def _demand(self, is_so: bool, otherwise: str) -> None:
        if not is_so:
            raise self._simulation.trace.violated("goodput", otherwise)
