"""Runs a benchmark: opens the test accounts, runs each load while watching the nodes, and resets the balances."""

import asyncio
import contextlib
import datetime
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Final

from raftpay.client import AsyncClient, NodeStatus
from raftpay.errors import ClientError, Rejected
from raftpay_lab.bench.accounts import SHAPE_ACCOUNTS, are_settled, open_accounts, open_missing, settle
from raftpay_lab.bench.loads import BenchPayers, Load, MeasuredLoad
from raftpay_lab.bench.results import BenchResult, CallRecorder, LoadResult, NodeUse
from raftpay_lab.bench.wallet import WalletCustomers
from raftpay_lab.charts.timeline import ChartMark, MarkKind
from raftpay_lab.drills.load import LoadTarget

_STATUS_TIMEOUT_S: Final = 1.0
# The benchmark checks for a new leader at this interval, so a recorded leader change can be this much too late.
_WATCH_EVERY_S: Final = 0.1


class Bench:
    """Runs a list of loads against one cluster, one after another, for `seconds` each.

    `per_s` limits the transfers per second, and `on_load` is called as each load starts. A token that is limited to
    some accounts cannot run the loads that have a `shape`, which open accounts and reverse transfers. If `on_rejected`
    is given, the benchmark calls it for such a load and continues, instead of raising Rejected.
    """

    def __init__(
        self,
        place: LoadTarget,
        loads: Sequence[Load],
        *,
        accounts: int,
        seconds: float,
        per_s: float | None = None,
        on_load: Callable[[Load], None] = lambda _: None,
        on_rejected: Callable[[Load, Rejected], None] | None = None,
    ) -> None:
        self._place = place
        self._loads = loads
        self._on_load = on_load
        self._on_rejected = on_rejected
        self._accounts = accounts
        self._seconds = seconds
        self._per_s = per_s
        self._payers: MeasuredLoad | None = None
        self._is_stopped = False

    def stop(self) -> None:
        """End the current load once its calls in flight are answered, and start no further load."""
        self._is_stopped = True
        if self._payers is not None:
            self._payers.stop()

    async def run(self) -> BenchResult:
        """Run all loads and return their measurements. Raises ClientError if the cluster takes no transfers."""
        async with self._place.client() as client:
            status = await client.status()
            members = (await client.members()).members
            await open_accounts(client, self._accounts)
            runs: list[LoadResult] = []
            made = 0
            for load in self._loads:
                if self._is_stopped:
                    break
                self._on_load(load)
                self._payers = None
                try:
                    runs.append(await self._run_load(load, client, [member.client for member in members]))
                except Rejected as error:
                    if load.shape is None or self._on_rejected is None:
                        raise
                    self._on_rejected(load, error)
                made += self._transfers_made()
            try:
                made += await settle(client)
                is_settled = await are_settled(client)
            except ClientError:
                # Resetting the balances failed, but the measurements are still valid. The next benchmark resets them.
                is_settled = False
        return BenchResult(
            cluster_id=status.cluster_id,
            version=status.version,
            members=len(members),
            accounts=self._accounts,
            runs=runs,
            left=made,
            is_settled=is_settled,
            is_stopped=self._is_stopped,
        )

    def _transfers_made(self) -> int:
        """Return how many transfers the latest load has added to the ledger, or 0 if that load never started."""
        return 0 if self._payers is None else self._payers.made

    async def _run_load(self, load: Load, client: AsyncClient, addresses: Sequence[str]) -> LoadResult:
        """Run one load, and return its measurements. `addresses` are the nodes whose resource use is measured."""
        if load.has_merchants:
            await open_missing(client, SHAPE_ACCOUNTS)
        calls_per_s = None if self._per_s is None else self._per_s / load.batch
        began_at = datetime.datetime.now(datetime.UTC).isoformat(timespec="seconds")
        before = await _node_statuses(client, addresses)
        payers = self._payers = (WalletCustomers if load.is_wallet else BenchPayers)(
            self._place, load, self._accounts, seconds=self._seconds, calls_per_s=calls_per_s
        )
        # `stop` may have been called during the awaits above, before these payers existed.
        if self._is_stopped:
            payers.stop()
        processor_s = time.process_time()
        leaders = _Leaders(payers.record)
        for status in before.values():
            leaders.observe(status)
        watching = asyncio.create_task(leaders.watch(client))
        try:
            record = await payers.run()
        finally:
            watching.cancel()
        processor_s = time.process_time() - processor_s
        after = await _node_statuses(client, addresses)
        for status in after.values():
            leaders.observe(status)
        return LoadResult(
            load=load.name,
            title=str(load),
            payers=load.payers,
            batch=load.batch,
            wanted_per_s=self._per_s,
            began_at=began_at,
            seconds=record.seconds,
            done=record.done,
            done_in_all=record.done_in_all,
            done_per_s=record.rate,
            latency_ms=record.latency_ms,
            errors=dict(record.errors),
            wrong_results=dict(record.wrong_results),
            unanswered=record.unanswered,
            nodes=list(_resource_use(before, after)),
            client_processor_s=processor_s,
            leaders=leaders.marks,
            slice_s=record.slice_s,
            slices=record.slices,
        )


async def _node_statuses(client: AsyncClient, addresses: Sequence[str]) -> dict[str, NodeStatus]:
    """Return the status of each node that answers in time, by node name."""
    requests = (client.status(address=address, deadline_s=_STATUS_TIMEOUT_S) for address in addresses if address)
    answers = await asyncio.gather(*requests, return_exceptions=True)
    return {status.name: status for status in answers if isinstance(status, NodeStatus)}


def _resource_use(before: Mapping[str, NodeStatus], after: Mapping[str, NodeStatus]) -> Iterator[NodeUse]:
    """Yield each node's resource use between `before` and `after`. Nodes that were down or restarted are skipped."""
    for name, now in after.items():
        then = before.get(name)
        if then is None or then.usage is None or now.usage is None:
            continue
        if now.pid != then.pid or now.uptime_s < then.uptime_s:
            continue
        old = then.usage
        new = now.usage
        yield NodeUse(
            name,
            now.role == "leader",
            new.processor_s - old.processor_s,
            new.sent_bytes - old.sent_bytes,
            new.written_bytes - old.written_bytes,
        )


class _Leaders:
    """Records each change of leader during a load, as a mark for the latency chart."""

    def __init__(self, record: CallRecorder) -> None:
        self._record = record
        # The latest term in which a leader was seen, or 0 before the first. The first leader gets no mark.
        self._term = 0
        self.marks: list[ChartMark] = []

    async def watch(self, client: AsyncClient) -> None:
        while True:
            with contextlib.suppress(ClientError):
                self.observe(await client.status(deadline_s=_STATUS_TIMEOUT_S))
            await asyncio.sleep(_WATCH_EVERY_S)

    def observe(self, status: NodeStatus) -> None:
        if status.leader is not None and status.term > self._term:
            if self._term:
                self.marks.append(ChartMark(MarkKind.ELECTED, self._record.now_s, f"{status.leader} elected"))
            self._term = status.term
