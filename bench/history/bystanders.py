"""Single payments and balances at a steady rate, which show what other work costs them."""

import asyncio
import multiprocessing
import random
import time
from collections import deque
from collections.abc import Callable, Coroutine
from dataclasses import dataclass, field
from typing import Final

import numpy as np

from bench.history.site import Site, send
from bench.history.wallet import customer_id
from raftpay import Transfer
from raftpay_lab.drills.load import run_load

_CALLS_PER_S: Final = 25
_CALM_S: Final = 20.0
_GENERATED_AT_ONCE: Final = 64


@dataclass(frozen=True, slots=True)
class Latencies:
    payments_ms: list[float] = field(default_factory=list)
    balances_ms: list[float] = field(default_factory=list)

    def against(self, calm: Latencies) -> str:
        payments = _compared(self.payments_ms, calm.payments_ms)
        return f"\n  payments: {payments}\n  balances: {_compared(self.balances_ms, calm.balances_ms)}"


def _compared(busy_ms: list[float], calm_ms: list[float]) -> str:
    figures = zip(("median", "p99"), np.percentile(busy_ms, (50, 99)), np.percentile(calm_ms, (50, 99)), strict=True)
    parts = [f"{name} {busy:.1f} against {calm:.1f} ms ({busy / calm:.1f} times)" for name, busy, calm in figures]
    return f"{', '.join(parts)}, longest of {len(busy_ms):,} {max(busy_ms):.0f} ms"


def measure_until(site: Site, is_over: Callable[[], bool]) -> Latencies:
    """Start calls at random times, whether or not the earlier ones have ended. A failed call ends the benchmark."""
    latencies = Latencies()
    wallet = site.wallet
    generated = deque[list[Transfer]]()

    async def timed(call: Coroutine[None, None, object], times_ms: list[float]) -> None:
        began_s = time.perf_counter()
        await call
        times_ms.append(1000 * (time.perf_counter() - began_s))

    async def call_steadily() -> None:
        async with site.async_client() as client, asyncio.TaskGroup() as calls:
            await client.lookup_accounts([customer_id(0)])
            while not latencies.payments_ms or not is_over():
                if not generated:
                    generated.extend(wallet.take(_GENERATED_AT_ONCE, site.value_date))
                calls.create_task(timed(send(client, generated.popleft()), latencies.payments_ms))
                await asyncio.sleep(random.expovariate(2 * _CALLS_PER_S))
                customer = customer_id(random.randrange(wallet.customers))
                calls.create_task(timed(client.lookup_accounts([customer]), latencies.balances_ms))
                await asyncio.sleep(random.expovariate(2 * _CALLS_PER_S))

    try:
        run_load(call_steadily())
    finally:
        wallet.count -= len(generated)
    return latencies


def measure_calm(site: Site) -> Latencies:
    end_s = time.monotonic() + _CALM_S
    return measure_until(site, lambda: time.monotonic() > end_s)


def measure_beside(site: Site, work: Callable[[], None]) -> Latencies:
    """Measure while `work` runs in a process of its own, where it cannot delay the calls."""
    process = multiprocessing.get_context("fork").Process(target=work, daemon=True)
    process.start()
    latencies = measure_until(site, lambda: not process.is_alive())
    if process.exitcode:
        raise RuntimeError(f"the work beside the payments has failed with exit code {process.exitcode}")
    return latencies
