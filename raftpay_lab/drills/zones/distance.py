"""Measures what the distance between the sites costs a healthy cluster, with the loads of `raftpay bench`.

The same cluster is measured with and without delays in turns, so that other work on the machine affects both alike.
"""

from statistics import median
from typing import Final

from raftpay_lab.bench.accounts import open_accounts
from raftpay_lab.bench.loads import LOADS, BenchPayers
from raftpay_lab.bench.results import CallRecorder
from raftpay_lab.drills.load import LoadTarget, run_load
from raftpay_lab.drills.report import DistanceCost
from raftpay_lab.drills.zones.placement import Placement

_ACCOUNTS: Final = 1_000
_TURN_S: Final = 1.0


def measure_distance(placement: Placement, turns: int) -> DistanceCost:
    """Run each load `turns` times without and with delays, and return the medians."""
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
    return DistanceCost(
        single_ms=median(single_ms[True]),
        undelayed_single_ms=median(single_ms[False]),
        callers=LOADS["tasks"].payers,
        callers_per_s=median(callers_per_s[True]),
        undelayed_callers_per_s=median(callers_per_s[False]),
        link_error_ms=median(lateness_s) * 1000,
    )


async def _open_accounts(place: LoadTarget) -> None:
    async with place.client() as client:
        await open_accounts(client, _ACCOUNTS)


def _run(place: LoadTarget, load: str) -> CallRecorder:
    return run_load(BenchPayers(place, LOADS[load], _ACCOUNTS, seconds=_TURN_S).run())
