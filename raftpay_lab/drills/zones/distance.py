"""Measures what the distance between the zones costs a healthy cluster, with the loads of `raftpay bench`.

The same cluster is measured with and without delays in turns, so that other work on the machine affects both alike.
"""

import asyncio
import time
from statistics import median, quantiles
from typing import Final

from raftpay_lab.bench.accounts import account_id, open_accounts
from raftpay_lab.bench.loads import LOADS, BenchPayers
from raftpay_lab.bench.results import CallRecorder
from raftpay_lab.drills.load import LoadTarget, run_load
from raftpay_lab.drills.report import DistanceCost
from raftpay_lab.drills.zones.placement import Placement

_ACCOUNTS: Final = 1_000
_LOAD_S: Final = 1.0
# Each new client begins at a random node, so reads are timed with _READERS new clients, which make _READS reads each.
_READERS: Final = 8
_READS: Final = 12
_WARM_UP_S: Final = 0.3


def measure_distance(placement: Placement, turns: int) -> DistanceCost:
    """Run two loads `turns` times without and with delays, and then time balance reads with delays.

    The load "single" gives the latency of one payment at a time, and "tasks" the rate of many callers on one client.
    The result has the medians over the turns.
    """
    place = LoadTarget(placement.cluster.addresses)
    run_load(_open_accounts(place))
    # Both tables have the measurements of each turn, keyed by whether the links were delayed.
    single_ms: dict[bool, list[float]] = {False: [], True: []}
    callers_per_s: dict[bool, list[float]] = {False: [], True: []}
    lateness_s = []
    for is_delayed in (False, True) * turns:
        # Wait until every process has caught up, and have a node of the main zone lead.
        placement.settle()
        placement.links.switch(is_delayed=is_delayed)
        single_ms[is_delayed].append(_run_bench_load(place, "single").latency_ms.p50 or 0.0)
        callers_per_s[is_delayed].append(_run_bench_load(place, "tasks").rate)
        # Switching also returns by how much the proxy overshot its delays since the previous switch.
        late_s = placement.links.switch(is_delayed=False)
        if is_delayed:
            lateness_s.append(late_s)
    placement.settle()
    leader = LoadTarget([placement.cluster.address(placement.cluster.wait_leader())])
    placement.links.switch(is_delayed=True)
    balance_ms, leader_balance_ms = run_load(_time_balances(place, leader))
    placement.links.switch(is_delayed=False)
    return DistanceCost(
        single_ms=median(single_ms[True]),
        undelayed_single_ms=median(single_ms[False]),
        callers=LOADS["tasks"].payers,
        callers_per_s=median(callers_per_s[True]),
        undelayed_callers_per_s=median(callers_per_s[False]),
        link_error_ms=median(lateness_s) * 1000,
        balance_ms=balance_ms,
        leader_balance_ms=leader_balance_ms,
    )


async def _time_balances(*places: LoadTarget) -> list[float]:
    """Return for each target the p90 latency, in milliseconds, of a balance lookup by a client that only reads."""
    waits_ms: list[list[float]] = [[] for _ in places]
    ids = [account_id(0)]
    # The targets take turns, with a new client each time. A client's first lookup is not timed.
    for place, target_waits_ms in list(zip(places, waits_ms, strict=True)) * _READERS:
        async with place.client() as client:
            await client.lookup_accounts(ids)
            await asyncio.sleep(_WARM_UP_S)
            for _ in range(_READS):
                began_s = time.perf_counter()
                await client.lookup_accounts(ids)
                target_waits_ms.append((time.perf_counter() - began_s) * 1000)
    return [quantiles(target_waits_ms, n=10)[-1] for target_waits_ms in waits_ms]


async def _open_accounts(place: LoadTarget) -> None:
    async with place.client() as client:
        await open_accounts(client, _ACCOUNTS)


def _run_bench_load(place: LoadTarget, load: str) -> CallRecorder:
    return run_load(BenchPayers(place, LOADS[load], _ACCOUNTS, seconds=_LOAD_S).run())
