"""What a handler may do. The stories compare the work of ordinary handlers with a model."""

import asyncio
import contextvars
from concurrent.futures import ThreadPoolExecutor

import pytest
import sqlalchemy as sa
from django.db import connections, transaction

from raftpay import Transfer
from raftpay.outbox import OutboxError
from raftpay.outbox.handler_guards import check_only_reads
from tests.outbox.application import django_alias, forget_django_alias
from tests.outbox.setups import ON_POSTGRES, only


def gift(id_):
    return Transfer(id_, "bank", "shop", 1)


def on_commit(app, tx, callback):
    if app.adapter == "django":
        transaction.on_commit(callback, using=tx)
    else:
        sa.event.listen(tx, "after_commit", lambda _: callback())


@pytest.fixture
def elsewhere(app, tmp_path):
    """Runs a statement in a second database, which has an empty table `audit`."""
    engine = sa.create_engine(url := f"sqlite:///{tmp_path}/second", poolclass=sa.NullPool)
    alias = django_alias(url)

    def execute(statement):
        if app.adapter == "django":
            with connections[alias].cursor() as cursor:
                return cursor.execute(statement).fetchall()
        with engine.begin() as connection:
            result = connection.exec_driver_sql(statement)
            return result.all() if result.returns_rows else []

    execute("CREATE TABLE audit (what TEXT)")
    yield execute
    forget_django_alias(alias)


@ON_POSTGRES
def test_each_handler_has_a_transaction_of_its_own(app):
    def note_transaction(tx, entry):
        app.execute(tx, "INSERT INTO handled (what) SELECT pg_current_xact_id()")

    handler = app.outbox.handler(app.native(note_transaction))
    for id_ in "abc":
        app.add(gift(id_), then=handler)

    assert len(set(app.work())) == 3


def test_the_handlers_of_one_process_lose_no_update_of_a_row_that_they_do_not_lock(app):
    def add_one(tx, entry):
        ((count,),) = app.execute(tx, "SELECT what FROM handled")
        app.execute(tx, "UPDATE handled SET what = :sum", sum=str(int(count) + 1))

    def wait(entry):
        app.wait(entry)
        app.end_thread()

    app.sql("INSERT INTO handled (what) VALUES ('0')")
    handler = app.outbox.handler(app.native(add_one))
    entries = [app.add(gift(f"g{number}"), then=handler) for number in range(12)]
    with ThreadPoolExecutor(len(entries)) as threads:
        list(threads.map(wait, entries))

    assert app.work() == ["12"]


@ON_POSTGRES
def test_a_handler_that_locks_a_row_sees_what_was_committed_before_it_got_the_lock(app):
    def count_lines(tx, entry):
        with ThreadPoolExecutor(1) as view:
            view.submit(contextvars.Context().run, app.sql, "INSERT INTO handled (what) VALUES ('line')").result()
        app.execute(tx, "SELECT 1 FROM handled WHERE what = 'order' FOR UPDATE")
        app.execute(tx, "INSERT INTO handled (what) SELECT count(*) FROM handled WHERE what = 'line'")

    app.sql("INSERT INTO handled (what) VALUES ('order')")

    app.wait(app.add(gift("a"), then=app.outbox.handler(app.native(count_lines))))

    assert app.handled() == ["order", "line", "1"]


def test_a_write_to_a_second_database_is_refused_and_a_read_is_not(app, elsewhere):
    def audit(tx, entry):
        assert elsewhere("SELECT * FROM audit") == []
        elsewhere("INSERT INTO audit VALUES ('paid')")

    entry = app.wait(app.add(gift("a"), then=app.outbox.handler(app.native(audit))))

    assert (entry.state, elsewhere("SELECT * FROM audit")) == ("waiting", [])
    assert "a handler may write only in the transaction that it is given" in entry.error
    elsewhere("INSERT INTO audit VALUES ('outside a handler')")


def test_each_callback_runs_once_and_may_write_anywhere_although_another_fails(app, elsewhere, caplog):
    def mail(tx, entry):
        on_commit(app, tx, lambda: 1 / 0)
        on_commit(app, tx, lambda: elsewhere(f"INSERT INTO audit VALUES ('{entry.request_id}')"))

    handler = app.outbox.handler(app.native(mail))
    assert app.wait(app.add(gift("a"), then=handler)).state == "done"
    app.add(gift("b"), then=handler)
    app.add(gift("c"), then=handler)
    app.work()

    assert elsewhere("SELECT * FROM audit") == [("a",), ("b",), ("c",)]
    assert [record.exc_info[0] for record in caplog.records] == [ZeroDivisionError] * 3


@only("django")
def test_a_callback_can_wait_for_an_entry_that_its_handler_has_added(app):
    def add_fee(tx, entry):
        fee = app.outbox.add(tx, gift("fee"), then=app.handler, key=entry.key)
        on_commit(app, tx, lambda: states.append(app.wait(fee, timeout_s=20).state))

    states = []

    assert app.wait(app.add(gift("a"), then=app.outbox.handler(add_fee))).state == "done"
    assert states == ["done"]


@only("async")
def test_a_handler_that_awaits_a_cancelled_task_fails_like_any_other(app):
    @app.outbox.handler
    async def careless(session, entry):
        (task := asyncio.create_task(asyncio.sleep(60))).cancel()
        await task

    app.add(gift("a"), then=careless)
    app.add(gift("b"))

    assert app.work() == ["b done"]
    assert "task that was cancelled" in app.health().failing[0].error


def test_a_renamed_function_keeps_its_entries_by_its_name(start_app):
    old, new = start_app(), start_app()

    def settle(tx, entry):
        old.note(tx, f"old {entry.request_id}")

    def settle_order(tx, entry):
        new.note(tx, f"new {entry.request_id}")

    old.add(gift("a"), then=old.outbox.handler(old.native(settle)))
    renamed = new.outbox.handler(name="settle")(new.native(settle_order))
    assert new.work() == ["new a"]

    new.add(gift("b"), then=renamed)
    assert old.work() == ["new a", "old b"]


@pytest.mark.parametrize(
    "statement",
    [
        "insert into a values (1)",
        "/* app=shop */ UPDATE a SET b = 1",
        "-- why\n DELETE FROM a",
        "WITH gone AS (DELETE FROM a RETURNING *) SELECT * FROM gone",
        'WITH b AS (SELECT 1) UPDATE "a" AS c SET d = 1',
    ],
)
def test_a_write_is_recognised(statement):
    with pytest.raises(OutboxError):
        check_only_reads(statement, "another database")


@pytest.mark.parametrize(
    "statement",
    [
        "SELECT updated_at FROM a FOR UPDATE",
        "(SELECT 'insert into') UNION (SELECT 2)",
        "WITH b AS (SELECT deleted FROM a FOR UPDATE) SELECT * FROM b",
        "SET search_path = shop",
        "SAVEPOINT a",
    ],
)
def test_a_read_is_recognised(statement):
    assert check_only_reads(statement, "another database") is None
