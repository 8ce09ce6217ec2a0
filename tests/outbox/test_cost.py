"""A round of the worker reads as little with a long queue as with a short one, whatever the planner knows of it."""

import tracemalloc

import pytest
import sqlalchemy as sa

from raftpay import Transfer
from raftpay.outbox.sending import BATCH
from tests.outbox.setups import SETUPS

pytestmark = pytest.mark.medium
FILL = """WITH RECURSIVE counted(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM counted WHERE n < :count)
    INSERT INTO raftpay_outbox (name, key, kind, request_id, body, handler, data, state, result, error, attempts,
        added_at, ledger_time, is_blocking, is_missing, due_at, answered_at)
    SELECT '{state}' || n, {key}, 'request', '{state}' || n, replace(body, 'seed', '{state}' || n), '', 'null',
        '{state}', '', '', 0, added_at + n, 0, FALSE, FALSE, {due_at}, {answered_at}
    FROM counted, raftpay_outbox WHERE request_id = 'seed'"""
ROWS_READ = """SELECT pg_stat_get_tuples_returned(CAST('raftpay_outbox' AS regclass))
    + (SELECT sum(idx_tup_read) FROM pg_stat_user_indexes WHERE relname = 'raftpay_outbox')"""


@pytest.fixture(params=[setup for setup in SETUPS if setup.values[0][0] == "blocking"])
def setup(request):
    return request.param


@pytest.fixture
def templates():
    """These tests change the statistics, so each has a database of its own."""
    return {}


def work_of(app, call):
    """Return the rows that PostgreSQL has read, or a hundredth of SQLite's steps."""
    if app.is_sqlite:
        steps = []
        sa.event.listen(
            app.engine, "checkout", lambda driver, *_: driver.set_progress_handler(lambda: steps.append(0), 100)
        )
        assert call()
        return len(steps)

    def rows_read():
        app.sql("SELECT pg_stat_force_next_flush()")
        return app.sql(ROWS_READ)[0]

    before = rows_read()
    assert call()
    return rows_read() - before


@pytest.mark.parametrize("key", ["'k' || n", "'one'"], ids=["many keys", "one key"])
@pytest.mark.parametrize("statistics", ["stale", "fresh"])
def test_a_round_costs_what_its_batch_does(app, key, statistics):
    app.wait(app.add(Transfer("seed", "bank", "shop", 1)))
    app.sql(FILL.format(key=key, state="done", due_at="NULL", answered_at="answered_at"), count=30_000)
    app.sql("ANALYZE")
    app.sql(FILL.format(key=key, state="waiting", due_at="added_at + n", answered_at="NULL"), count=30_000)
    if statistics == "fresh":
        app.sql("ANALYZE")
    # PostgreSQL keeps the plan of a statement that has run a few times.
    for _ in range(12):
        app.outbox.work()

    tracemalloc.start()
    try:
        work = work_of(app, app.outbox.work)
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()

    assert 0 < work < 30 * BATCH
    assert peak_bytes < 2_000_000


def test_an_order_costs_as_little_beside_many_events(app):
    app.wait(app.add(Transfer("seed", "bank", "shop", 1)))
    app.sql(FILL.format(key="'k'", state="done", due_at="NULL", answered_at="answered_at"), count=30_000)
    app.sql("UPDATE raftpay_outbox SET kind = 'event', name = NULL WHERE key = 'k'")
    if not app.is_sqlite:
        app.sql("ANALYZE")

    def order():
        return app.wait(app.add(Transfer("a", "bank", "shop", 1))) and app.outbox.get("a")

    assert work_of(app, order) < 100
