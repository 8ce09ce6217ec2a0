"""Reads give way to payments, but only for a bounded time. The clocks of these tests do not depend on the machine."""

import asyncio
import contextlib
from collections import Counter

import pytest

from raftpay.gateway.read_pacer import (
    COST_S_MAX,
    HTTP_S,
    PAYING_S,
    READ_SHARE,
    SUSPENDED_S,
    TICK_S,
    WAIT_S_MAX,
    ReadPacer,
)
from tests.client.clock import run_unhurried


class Worker:
    """Serves reads as the gateway does. Each uses `cost_s` of a made-up processor clock, in two steps."""

    def __init__(self, cost_s):
        self.cost_s, self.used_s, self.clock = cost_s, 0.0, asyncio.get_running_loop().time
        self.pacer = ReadPacer(lambda: self.used_s)

    async def _work(self):
        begun_s = self.clock()
        self.used_s += self.cost_s / 2
        await asyncio.sleep(0)
        self.used_s += self.cost_s / 2
        return begun_s

    async def read(self, token=""):
        """Returns how long the read has waited."""
        arrived_s = self.clock()
        if not self.pacer.is_pacing:
            return await self._work() - arrived_s
        await self.pacer.wait_turn(token)
        return await self.pacer.measure(self._work()) - arrived_s

    async def waits(self, count):
        return await asyncio.gather(*(self.read() for _ in range(count)))

    @contextlib.asynccontextmanager
    async def paying(self):
        """Writes arrive within the block, and the pacer has learned the cost of a read."""

        async def pay():
            while True:
                await asyncio.sleep(PAYING_S / 2)
                self.pacer.note_write()

        for _ in range(200):
            await self.pacer.measure(self._work())
        self.pacer.note_write()
        payer = asyncio.create_task(pay())
        try:
            yield
        finally:
            payer.cancel()


@pytest.mark.parametrize("cost_s", [0.0001, 0.0004, 5.0])
def test_reads_begin_in_order_and_at_the_pace_of_their_cost_only_while_writes_arrive(cost_s):
    async def test():
        worker, each_s = Worker(cost_s), min(cost_s + HTTP_S, COST_S_MAX) / READ_SHARE
        assert set(await worker.waits(20)) == {0}
        async with worker.paying():
            waits = await worker.waits(20)
        await asyncio.sleep(2 * PAYING_S)

        assert (waits[0], waits) == (0, sorted(waits))
        assert waits[-1] == pytest.approx(19 * each_s, abs=1.1 * TICK_S)
        assert max(Counter(waits).values()) <= TICK_S / each_s + 1
        assert set(await worker.waits(20)) == {0}

    run_unhurried(test())


def test_a_token_does_not_wait_behind_the_many_reads_of_another_and_neither_waits_too_long():
    async def test():
        async with (worker := Worker(COST_S_MAX)).paying():
            many = asyncio.ensure_future(worker.waits(24))
            await asyncio.sleep(TICK_S)
            modest = [await worker.read("modest") for _ in range(10)]

            assert max(modest) < 4 * TICK_S
            assert WAIT_S_MAX - TICK_S < max(await many) < WAIT_S_MAX + 1.1 * TICK_S
            assert worker.pacer.is_pacing

    run_unhurried(test())


def test_waiting_reads_begin_when_the_writes_end_and_leave_no_debt():
    async def test():
        async with (worker := Worker(COST_S_MAX)).paying():
            reads = asyncio.ensure_future(worker.waits(20))

        assert PAYING_S / 2 < max(await reads) < PAYING_S + 2 * TICK_S
        worker.pacer.note_write()
        assert await worker.read() == 0

    run_unhurried(test())


def test_more_reads_than_may_wait_suspend_the_pacing():
    async def test():
        async with (worker := Worker(COST_S_MAX)).paying():
            assert max(await worker.waits(200)) < WAIT_S_MAX
            await asyncio.sleep(2 * PAYING_S)
            assert set(await worker.waits(20)) == {0}
            pacer, loop = worker.pacer, asyncio.get_running_loop()
        # The test's clock runs in real time when idle, so jump over the suspension instead of sleeping.
        loop.time = lambda: worker.clock() + SUSPENDED_S
        pacer.note_write()
        assert pacer.is_pacing

    run_unhurried(test())


def test_a_cancelled_read_ends_whether_it_waits_or_runs_and_the_others_go_on():
    async def test():
        async with (worker := Worker(COST_S_MAX)).paying():
            running = asyncio.ensure_future(worker.pacer.measure(never := asyncio.Future()))
            reads = [asyncio.ensure_future(worker.read()) for _ in range(4)]
            await asyncio.sleep(0)
            running.cancel()
            reads[2].cancel()
            await asyncio.wait([running, *reads])

        assert [read.cancelled() for read in reads] == [False, False, True, False]
        assert (running.cancelled(), never.cancelled()) == (True, True)

    run_unhurried(test())
