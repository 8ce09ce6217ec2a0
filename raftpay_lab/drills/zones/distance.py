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
_TURN_S: Final = 1.0
# Each new client begins at a random node, so reads are timed with several.
_READERS: Final = 8
_READS: Final = 12
_WARM_UP_S: Final = 0.3


def measure_distance(placement: Placement, turns: int) -> DistanceCost:
    """Run each load `turns` times without and with delays, and return the medians. Then time reads."""
    place = LoadTarget(placement.cluster.addresses)
    run_load(_open_accounts(place))
    single_ms: dict[bool, list[float]] = {False: [], True: []}
    callers_per_s: dict[bool, list[float]] = {False: [], True: []}
    lateness_s = []
    for is_delayed in (False, True) * turns:
        placement.settle()
        placement.links.switch(is_delayed=is_delayed)
        single_ms[is_delayed].append(_run(place, "single").latency_ms.p50 or 0.0)
        callers_per_s[is_delayed].append(_run(place, "tasks").rate)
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
    """Return the p90 in milliseconds for each place, of clients that only read."""
    waits_ms: list[list[float]] = [[] for _ in places]
    ids = [account_id(0)]
    for place, own_ms in list(zip(places, waits_ms, strict=True)) * _READERS:
        async with place.client() as client:
            await client.lookup_accounts(ids)
            await asyncio.sleep(_WARM_UP_S)
            for _ in range(_READS):
                began_s = time.perf_counter()
                await client.lookup_accounts(ids)
                own_ms.append((time.perf_counter() - began_s) * 1000)
    return [quantiles(own_ms, n=10)[-1] for own_ms in waits_ms]


async def _open_accounts(place: LoadTarget) -> None:
    async with place.client() as client:
        await open_accounts(client, _ACCOUNTS)


def _run(place: LoadTarget, load: str) -> CallRecorder:
    return run_load(BenchPayers(place, LOADS[load], _ACCOUNTS, seconds=_TURN_S).run())
