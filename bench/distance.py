"""`python -m bench.distance`: payments in a cluster whose nodes are far apart, in simulated time.

The simulator runs the real code over links of a given round trip and width. So the figures show what the protocol
costs, however busy this machine is: processor time does not count, and an fsync takes 0.2 to 0.4 ms. The payers are
beside the leader. Exits with 1 if a payment takes longer than the table allows, or a leader is deposed.
"""

import itertools
import random
import sys
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from functools import partial
from statistics import median
from typing import Final

from raftpay.config import CommitConfig, ScrubConfig
from raftpay.ledger import Transfer
from raftpay.replica.stored import ReplicaOptions
from raftpay.storage.journal import JournalOptions
from raftpay_lab.sim.checks.client_history import ClientHistory
from raftpay_lab.sim.scenarios.clients import ClientProcess
from raftpay_lab.sim.settings import CLUSTER, SimSettings, client_address
from raftpay_lab.sim.simulation import SimPlan, Simulation, without_logs_and_gc
from raftpay_lab.sim.world.network import LinkProfile

NODES: Final = (3, 5)
ROUND_TRIPS_MS: Final = (1, 10, 50)
MBIT_S: Final = (20, 1000)
SINGLES: Final = 100
# So many programs send so many batches each, all at once.
PROGRAMS: Final = 8
BATCHES: Final = 2
BATCH: Final = 2000
SYNC_S: Final = (0.0002, 0.0004)
TO_CLIENT_S: Final = (0.00005, 0.00005)
END_S: Final = 120.0


@dataclass(slots=True)
class Figures:
    """Milliseconds of each single payment; transfers a second in bulk; leaders elected after the first."""

    singles_ms: list[float] = field(default_factory=list)
    bulk_s: float = 0.0
    elections: int = 0

    @property
    def bulk_rate(self) -> float:
        return PROGRAMS * BATCHES * BATCH / self.bulk_s


class Far:
    """A cluster with these links, and programs beside its leader."""

    def __init__(self, nodes: int, round_trip_ms: float, mbit_s: float) -> None:
        names = [f"n{number}" for number in range(1, nodes + 1)]
        bytes_s = mbit_s * 1e6 / 8
        wire = LinkProfile(round_trip_ms / 1000, bytes_s, bytes_s, is_deep=False)
        replica = ReplicaOptions(JournalOptions(cluster_id=CLUSTER), scrub=ScrubConfig(rate_bytes_max=0))
        self.simulation = Simulation(
            SimPlan(1, nodes=nodes, requests=0, kinds=()),
            links={(one, other): wire for one in names for other in names if one != other},
            settings=SimSettings(0.05, replica, CommitConfig()),
        )
        self.simulation.sockets.delays_s = TO_CLIENT_S
        for member in self.simulation.members:
            member.sync_s = SYNC_S
        trace, self._busy = self.simulation.trace, 0
        self.programs = [
            ClientProcess(
                f"127.0.0.4:{number}",
                [client_address(name) for name in names],
                random.Random(number),
                sockets=self.simulation.sockets,
                client_history=ClientHistory(trace),
                trace=trace,
            )
            for number in range(1, PROGRAMS + 1)
        ]

    def measure(self) -> Figures:
        simulation, figures = self.simulation, Figures()
        schedule = simulation.schedule

        async def singles(program: ClientProcess) -> None:
            client = program.client
            await client.create_transfer(Transfer("first", "a0", "a1", 1))  # connects
            for number in range(SINGLES):
                begun_s = schedule.now_s
                assert (await client.create_transfer(Transfer(f"s{number}", "a0", "a1", 1))).is_ok
                figures.singles_ms.append((schedule.now_s - begun_s) * 1000)

        async def bulk(program: ClientProcess) -> None:
            name = program.rng.getrandbits(64)
            for batch in range(BATCHES):
                transfers = [Transfer(f"{name}-{batch}-{number}", "a0", "a1", 1) for number in range(BATCH)]
                assert (await program.client.create_transfers(transfers)).are_ok

        with without_logs_and_gc():
            simulation.begin()
            leaders = len(simulation.invariants.leaders)
            self._run(singles, self.programs[:1])
            begun_s = schedule.now_s
            self._run(bulk, self.programs)
            figures.bulk_s = schedule.now_s - begun_s
        figures.elections = len(simulation.invariants.leaders) - leaders
        return figures

    def _run(self, work: Callable[[ClientProcess], Awaitable[None]], programs: list[ClientProcess]) -> None:
        """Until all are done."""
        self._busy = len(programs)

        async def run_to_completion(program: ClientProcess) -> None:
            await work(program)
            self._busy -= 1

        for program in programs:
            program.begin(partial(run_to_completion, program))
        self.simulation._pass_time(END_S, lambda: self._busy == 0)
        assert self._busy == 0

    def close(self) -> None:
        for program in self.programs:
            program.loop.die()
        self.simulation.close()


def main() -> int:
    is_kept = True
    print("| nodes | round trip | links | single payment, p50 | at most | bulk, transfers/s | needless elections |")
    print("| --- | --- | --- | --- | --- | --- | --- |")
    for nodes, round_trip_ms, mbit_s in itertools.product(NODES, ROUND_TRIPS_MS, MBIT_S):
        far = Far(nodes, round_trip_ms, mbit_s)
        try:
            figures = far.measure()
        finally:
            far.close()
        p50_ms, most_ms = median(figures.singles_ms), 1.2 * round_trip_ms + 1
        is_kept = is_kept and p50_ms <= most_ms and not figures.elections
        print(
            f"| {nodes} | {round_trip_ms} ms | {mbit_s} Mbit/s | {p50_ms:.1f} ms | {most_ms:.1f} ms "
            f"| {figures.bulk_rate:,.0f} | {figures.elections} |",
            flush=True,
        )
    return 0 if is_kept else 1


if __name__ == "__main__":
    sys.exit(main())
