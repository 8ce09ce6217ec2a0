"""No wait is unbounded: not for a lock, and not with a connection while the ledger is down."""

import asyncio
import contextlib
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
import sqlalchemy as sa
from django.db import connections

from raftpay import NotCommitted, Transfer
from raftpay.outbox import sending, waiting
from raftpay.outbox.store import result_of
from tests.harness.waiting import wait_until
from tests.outbox.setups import ON_POSTGRES, SETUPS, only


def gift(id_):
    return Transfer(id_, "bank", "shop", 1)


@contextlib.contextmanager
def holding(app, statement):
    """Hold the statement's locks during the block. A call that waits for them in vain is freed, and fails the test."""
    with app.engine.connect() as connection:
        connection.exec_driver_sql(statement)
        (timer := threading.Timer(4 if app.is_sqlite else 60, connection.rollback)).start()
        try:
            yield
            assert timer.is_alive(), "something has waited until the lock was released"
        finally:
            timer.cancel()
            timer.join()


@pytest.fixture
def threads(app):
    def call(function, *arguments):
        try:
            return function(*arguments)
        finally:
            app.end_thread()

    with ThreadPoolExecutor(16) as pool:
        yield lambda *call_arguments: pool.submit(call, *call_arguments)


@pytest.fixture
def update_row(app):
    """A handler that updates the row of `handled` whose text is its entry's key."""

    def update_row(tx, entry):
        app.execute(tx, "UPDATE handled SET what = what || ' done' WHERE what = :key", key=entry.key)

    handler = app.outbox.handler(app.native(update_row))
    app.sql("INSERT INTO handled (what) VALUES ('locked 1'), ('locked 2'), ('free')")
    app.work()
    return handler


@ON_POSTGRES
def test_a_locked_row_delays_only_its_own_key_and_shows_in_the_health(app, update_row):
    for id_, key in ("a", "locked 1"), ("b", "locked 2"), ("c", "locked 1"), ("d", "free"):
        app.add(gift(id_), key=key, then=update_row)

    with holding(app, "SELECT * FROM handled WHERE what <> 'free' FOR UPDATE"):
        assert app.work() == ["locked 1", "locked 2", "free done"]
        health = app.health()

    assert [(entry.request_id, "lock timeout" in entry.error) for entry in health.failing] == [("a", True), ("b", True)]
    assert (app.work(), app.health().is_ok) == (["locked 1 done", "locked 2 done", "free done"], True)


@ON_POSTGRES
def test_callers_whose_row_is_locked_leave_the_connections_and_the_time_to_others(app, update_row, threads):
    def order(id_, key):
        return app.wait(app.add(gift(id_), key=key, then=update_row), 120).state

    with holding(app, "SELECT * FROM handled WHERE what <> 'free' FOR UPDATE"):
        callers = [threads(order, f"g{number}", f"locked {1 + number % 2}") for number in range(16)]
        assert order("other", "free") == "done"
        assert [caller.result() for caller in callers] == ["waiting"] * 16

    assert app.work() == ["locked 1 done", "locked 2 done", "free done"]


@ON_POSTGRES
def test_after_a_retry_has_waited_for_a_lock_in_vain_other_retries_hardly_wait(app, update_row):
    def note_limit(tx, entry):
        app.execute(tx, "INSERT INTO handled (what) SELECT current_setting('lock_timeout')")

    handler = app.outbox.handler(app.native(note_limit))

    def limit_of(id_, attempts):
        entry = app.add(gift(id_), then=handler)
        app.sql("UPDATE raftpay_outbox SET attempts = :attempts WHERE key = :key", attempts=attempts, key=id_)
        app.wait(entry)
        return app.handled()[-1]

    before = [limit_of("a", 0), limit_of("b", 1), limit_of("c", 100)]
    app.add(gift("stuck"), key="locked 1", then=update_row)
    app.sql("UPDATE raftpay_outbox SET attempts = 3 WHERE key = 'locked 1'")
    with holding(app, "SELECT * FROM handled WHERE what = 'locked 1' FOR UPDATE"):
        app.work()

    assert (before, limit_of("d", 0), limit_of("e", 100)) == (["250ms", "500ms", "2s"], "250ms", "10ms")


@ON_POSTGRES
@pytest.mark.parametrize(
    "lock",
    ["SELECT * FROM handled FOR UPDATE", "SELECT * FROM raftpay_outbox FOR UPDATE", "LOCK TABLE raftpay_outbox"],
    ids=["the handler's row", "the entry", "the table"],
)
def test_wait_ends_by_its_timeout_whoever_holds_a_lock(app, update_row, lock):
    entry = app.add(gift("a"), key="locked 1", then=update_row)

    with holding(app, lock):
        assert app.wait(entry, timeout_s=0.1).state == "waiting"

    assert app.wait(entry).state == "done"


@pytest.mark.parametrize("setup", [setup for setup in SETUPS if setup.values[0][1] == "sqlite"])
def test_wait_does_not_use_the_five_seconds_of_sqlite_and_leaves_that_setting_alone(app, update_row):
    entry = app.add(gift("a"), key="locked 1", then=update_row)

    with holding(app, "UPDATE handled SET what = what"):
        assert app.wait(entry, timeout_s=0.02).state == "waiting"

    with app.transaction() as tx:
        read = connections[tx].connection.execute if app.adapter == "django" else lambda sql: app(app.execute(tx, sql))
        assert read("PRAGMA busy_timeout").fetchone()[0] == 5000
    assert app.wait(entry).state == "done"


@pytest.fixture
def silent_ledger(app, monkeypatch):
    """The ledger answers nothing until this event is set."""
    is_back, create_all = threading.Event(), sending.create_all

    async def stall(client, requests, deadline_s):
        arrives = asyncio.to_thread(is_back.wait, deadline_s) if app.adapter == "async" else is_back.wait(deadline_s)
        if not await result_of(arrives):
            raise NotCommitted("no leader")
        return await create_all(client, requests, deadline_s)

    monkeypatch.setattr(sending, "create_all", stall)
    monkeypatch.setattr(waiting, "_SILENCE_S", 0.05)
    monkeypatch.setattr(waiting, "_SILENCE_CHECK_S", 0.01)
    app.work()
    yield is_back
    is_back.set()


@ON_POSTGRES
def test_while_the_ledger_is_silent_only_a_few_callers_keep_a_connection(app, threads, silent_ledger):
    def view(id_):
        entry = app.add(gift(id_))
        if app.adapter == "django":
            return app.wait(entry, 120)
        with app.transaction() as session:
            app(session.execute(sa.text("SELECT 1")))  # as `refresh` does after a commit
            return app.wait(entry, 120)

    callers = [threads(view, f"g{number}") for number in range(12)]
    wait_until(lambda: sum(not caller.done() for caller in callers) <= 5)
    silent_ledger.set()

    assert {caller.result().state for caller in callers} == {"waiting", "done"}
    assert len(app.work()) == 12


@only("blocking", "async")
def test_callers_without_a_connection_all_outwait_the_silence(app, threads, silent_ledger):
    entries = [app.add(gift(f"g{number}")) for number in range(8)]

    callers = [threads(app.wait, entry, 120) for entry in entries]
    wait_until(lambda: len(app.outbox._waits._queue.callers) == 8 and len(app.outbox._waits._queue.patient) == 4)
    silent_ledger.set()

    assert [caller.result().state for caller in callers] == ["done"] * 8
