"""The rate limit on log lines that clients cause."""

import asyncio
import logging

from raftpay.wire.limits import SOURCES_LOGGED_MAX, ThrottledLog
from tests.waiting import until


def test_each_source_gets_one_line_in_a_period_and_the_rest_is_counted(caplog, monkeypatch):
    monkeypatch.setattr("raftpay.wire.limits.LOG_EVERY_S", 0)
    log = ThrottledLog(logging.getLogger("throttled"), "refused")

    async def flood():
        for source in ["noisy"] * 100 + [*range(SOURCES_LOGGED_MAX + 4)]:
            log.write(source)
        await until(lambda: "refused again" in caplog.messages)
        log.write("noisy")

    asyncio.run(flood())

    assert caplog.messages == ["refused"] * SOURCES_LOGGED_MAX + ["refused again", "refused"]
    assert caplog.records[-2].raftpay_fields == {"count": 104}
