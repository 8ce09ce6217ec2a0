import asyncio
from math import inf

import pytest

from raftpay.client.connections.deadlines import EXPIRE_EVERY_S, DeadlineTimer


@pytest.mark.unhurried
async def test_a_timer_that_fires_early_counts_as_due_and_is_set_again_for_the_next_deadline():
    loop, seen, done = asyncio.get_running_loop(), [], asyncio.Event()
    first_s, second_s = loop.time() + EXPIRE_EVERY_S, loop.time() + 3 * EXPIRE_EVERY_S
    loop.call_at = lambda when, *more, call_at=loop.call_at, **options: call_at(when - 0.001, *more, **options)

    def expire(now_s):
        seen.append(now_s)
        if len(seen) == 2:
            done.set()
        return second_s if now_s < second_s else inf

    timer = DeadlineTimer(expire)
    timer.add(second_s)
    timer.add(first_s)
    await done.wait()

    assert seen == [first_s, second_s]
