"""Which errors stop a node's engine, and what those who wait for it are told."""

import asyncio
from collections.abc import Awaitable, Callable

import pytest

from raftpay.errors import LeadershipLostError, ProtocolError, StorageError
from raftpay.raft.io.driver import Driver
from raftpay.storage.fsync import SyncThread
from tests.raft.engine_group import Lab
from tests.raft.group_steps import nothing


def with_driver(
    lab: Lab, test: Callable[[Driver], Awaitable[None]], on_tick: Callable[[], None] = lambda: None
) -> None:
    """Run a test with a driver for the leader n1. The test starts it."""

    async def run() -> None:
        driver = Driver(lab.elect("n1"), lab.members["n1"].journal, on_tick, lambda _took_s: None)
        try:
            async with asyncio.timeout(30):
                await test(driver)
        finally:
            driver.stop_timer()
            await driver.stop()

    asyncio.run(run())


def throw(error: Exception) -> None:
    raise error


def test_a_bad_message_is_left_to_the_transport_and_does_not_stop_the_node(lab: Lab) -> None:
    async def test(driver: Driver) -> None:
        with pytest.raises(ProtocolError):
            driver.call(throw, ProtocolError("garbage"))

        assert not driver.failure.done()

    with_driver(lab, test)


def test_a_failed_fsync_stops_the_node_and_those_who_wait(lab: Lab) -> None:
    async def test(driver: Driver) -> None:
        driver.start(SyncThread)
        lab.members["n1"].engine.propose(b"money", nothing)
        lab.disks["n1"].interrupt(0, error := StorageError("Input/output error"))

        driver.sync()

        with pytest.raises(LeadershipLostError, match="this node has stopped"):
            await driver.until(lambda: False)
        assert driver.failure.result() is error

    with_driver(lab, test)


def test_the_first_error_stays_the_reason_and_the_engine_is_not_called_again(lab: Lab) -> None:
    async def test(driver: Driver) -> None:
        driver.start(SyncThread)
        engine = lab.members["n1"].engine
        lab.disks["n1"].interrupt(1, StorageError("the fsync failed too"))
        driver.call(engine.propose, b"money", nothing)
        driver.sync()

        driver.fail(first := StorageError("first"))
        driver.fail(StorageError("second"))
        driver.call(pytest.fail, "the engine was called")
        await driver.stop()

        assert driver.failure.result() is first

    with_driver(lab, test)


def test_an_error_in_the_timer_stops_the_node(lab: Lab) -> None:
    error = OSError("a stranger among the errors")

    async def test(driver: Driver) -> None:
        driver.start(SyncThread)

        assert await driver.failure is error

    with_driver(lab, test, on_tick=lambda: throw(error))
