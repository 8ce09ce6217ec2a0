"""What is particular to SQLAlchemy and to Django, and the tables that both declare."""

import asyncio
import io
import threading

import pytest
import sqlalchemy as sa
from alembic.autogenerate import compare_metadata, produce_migrations, render_python_code
from alembic.migration import MigrationContext
from alembic.operations import Operations
from django.core.management import CommandError, call_command
from django.db import connections
from django.test import override_settings
from sqlalchemy.orm import sessionmaker

from raftpay import Transfer
from raftpay.outbox import OutboxError
from raftpay.outbox.sqlalchemy import Outbox, add_tables
from raftpay.testing import AsyncInMemoryClient, InMemoryClient
from tests.outbox.setups import only

# The commands find the outbox under this name.
outbox = None


def gift(id_):
    return Transfer(id_, "bank", "shop", 1)


def shape_of(engine):
    inspector = sa.inspect(engine)
    return {
        table: (
            {(each["name"], each["type"].python_type, each["nullable"]) for each in inspector.get_columns(table)},
            {
                (each["name"], *each["column_names"], bool(each.get("unique", True)))
                for each in (*inspector.get_indexes(table), *inspector.get_unique_constraints(table))
                if not each["name"].endswith("_like")  # On PostgreSQL, Django adds this to any key of text.
            },
        )
        for table in ("raftpay_outbox", "raftpay_state", "raftpay_subscription", "raftpay_balance", "raftpay_position")
    }


@only("django")
def test_django_makes_the_same_tables_as_sqlalchemy(app):
    add_tables(metadata := sa.MetaData())
    metadata.create_all(other := sa.create_engine("sqlite://"))

    assert shape_of(app.engine) == shape_of(other)
    other.dispose()


@only("django")
def test_the_migration_of_django_is_up_to_date(app):
    from django.apps import apps  # noqa: PLC0415 - these need the settings
    from django.db.migrations.autodetector import MigrationAutodetector  # noqa: PLC0415
    from django.db.migrations.loader import MigrationLoader  # noqa: PLC0415
    from django.db.migrations.state import ProjectState  # noqa: PLC0415

    loader = MigrationLoader(None)

    assert MigrationAutodetector(loader.project_state(), ProjectState.from_apps(apps)).changes(loader.graph) == {}


@only("blocking")
def test_alembic_writes_a_migration_that_makes_working_tables(app):
    add_tables(metadata := sa.MetaData())
    metadata.drop_all(app.engine)
    with app.engine.begin() as connection:
        options = {"include_name": lambda name, *_: name != "handled"}
        context = MigrationContext.configure(connection, opts=options)
        code = render_python_code(produce_migrations(context, metadata).upgrade_ops)

        exec(f"if True:\n    {code}", {"op": Operations(context), "sa": sa})

        assert compare_metadata(context, metadata) == []
    assert app.wait(app.add(gift("a"))).state == "done"


@only("blocking", "async")
def test_a_handler_that_commits_and_then_raises_leaves_nothing(app):
    def commits(session, entry):
        app.note(session, "first half")
        session.commit()
        session.connection().commit()
        app.note(session, "second half")
        if app.broken:
            raise RuntimeError

    app.add(gift("a"), then=app.outbox.handler(app.native(commits)))
    app.broken.add("a")
    assert app.work() == []

    app.broken.clear()
    assert app.work() == ["first half", "second half"]


@only("blocking", "async")
def test_a_handler_that_rolls_back_leaves_its_entry_waiting(app):
    def rolls_back(session, entry):
        session.rollback()

    app.add(gift("a"))
    app.add(gift("b"), then=app.outbox.handler(app.native(rolls_back)))

    assert app.work() == ["a done"]
    assert [entry.request_id for entry in app.health().failing] == ["b"]


@only("blocking")
def test_a_connection_without_transactions_is_refused(app):
    sessions = sessionmaker(app.engine.execution_options(isolation_level="AUTOCOMMIT"))

    with sessions() as session, pytest.raises(OutboxError, match="AUTOCOMMIT"):
        Outbox(sessions, app.client).add(session, gift("a"))


@only("django")
def test_django_adds_only_inside_a_transaction_and_sends_only_outside(app):
    with pytest.raises(OutboxError, match=r"inside transaction\.atomic"):
        app.outbox.add(app.alias, gift("a"))
    with pytest.raises(OutboxError, match="expected the alias"):
        app.outbox.add("other", gift("a"))

    connections[app.alias].set_autocommit(False)
    with pytest.raises(OutboxError, match="inside your transaction"):
        app.wait(app.add(gift("a")))


def test_a_handler_or_client_of_the_wrong_kind_is_refused(app):
    def plain(tx, entry):
        pass

    async def awaited(tx, entry):
        pass

    is_async = app.adapter == "async"
    with pytest.raises(OutboxError, match="for this kind of outbox"):
        app.outbox.handler(plain if is_async else awaited)
    with pytest.raises(OutboxError, match=r"expected a raftpay\.(Async)?Client"):
        app.outbox.use(InMemoryClient() if is_async else AsyncInMemoryClient())


@only("async")
def test_a_cancelled_caller_does_not_strand_those_that_share_its_round(app):
    entries = [app.add(gift(id_)) for id_ in "abc"]

    async def cancel_the_leader():
        leader, *others = [asyncio.create_task(app.outbox.wait(entry, 60)) for entry in entries]
        await asyncio.sleep(0)
        leader.cancel()
        return await asyncio.gather(*others)

    assert [entry.state for entry in app(cancel_the_leader())] == ["done", "done"]
    assert sorted(app.work()) == ["a done", "b done", "c done"]


@only("django")
def test_the_management_command_shows_sets_aside_and_resolves_a_failing_entry(app, monkeypatch):
    def manage(*arguments):
        try:
            call_command("raftpay_outbox", *arguments, stdout=(printed := io.StringIO()))
        except CommandError as end:
            return end.returncode, printed.getvalue()
        return 0, printed.getvalue()

    with pytest.raises(CommandError, match="RAFTPAY_OUTBOX"):
        call_command("raftpay_outbox", "health")
    monkeypatch.setitem(globals(), "outbox", app.outbox)
    app.broken.add("a")
    number = app.wait(app.add(gift("a"))).number

    with override_settings(RAFTPAY_OUTBOX=f"{__name__}.outbox"):
        code, printed = manage("health")
        assert code == 1
        assert f"Entry {number} (a) has failed in attempt 1: RuntimeError: broken" in printed
        assert "has the state review" in manage("set-aside", str(number))[1]
        assert manage("health") == (1, "Waiting entries: 0.\nEntries in review: 1. The command `review` lists them.\n")
        assert manage("review")[1].split("\t")[:3] == [str(number), "a", "set_aside"]
        assert manage("resolve", "cancelled", str(number)) == (2, "")
        assert "has the state done" in manage("resolve", "done", str(number))[1]
        assert "nothing that this program lacks" in manage("unsubscribe", "note")[1]
        assert manage("health") == (0, "Waiting entries: 0.\n")
        assert manage("missing") == (0, "")
        assert manage("resolve-loss", "--no-mistake")[0] == 0


@only("blocking", "async")
@pytest.mark.parametrize("commits", [False, True], ids=["rolled back", "committed"])
def test_a_savepoint_that_begins_a_transaction_does_not_commit_its_entry(app, commits):
    """By default, Python's driver for SQLite begins no transaction before a savepoint, whose release then commits."""
    with app.transaction() as session:
        savepoint = app(session.begin_nested())
        app(app.outbox.add(session, gift("a"), then=app.handler))
        app(savepoint.commit())
        if not commits:
            app(session.rollback())

    assert app.work() == (["a done"] if commits else [])


@pytest.mark.parametrize("setup", [("blocking", "sqlite")])
@pytest.mark.parametrize("setting", [("isolation_level", None), ("autocommit", True)], ids=lambda setting: setting[0])
def test_sqlite_without_implicit_transactions_is_accepted_only_if_the_application_begins_them(app, setting):
    engine = sa.create_engine(app.engine.url, poolclass=sa.NullPool, connect_args=dict([setting]))
    sessions = sessionmaker(engine)
    other = Outbox(sessions, app.client)
    with sessions() as session, pytest.raises(OutboxError, match="AUTOCOMMIT"):
        other.add(session, gift("a"))

    sa.event.listen(engine, "begin", lambda connection: connection.exec_driver_sql("BEGIN IMMEDIATE"))
    sa.event.listen(engine, "commit", lambda connection: connection.exec_driver_sql("COMMIT"))
    with sessions.begin() as session:
        entry = other.add(session, gift("a"))

    assert app.wait(entry).state == "done"


@only("blocking")
def test_a_new_ledger_for_each_test_leaves_no_thread_behind(app):
    def pay_in_a_new_ledger():
        app.sql("DELETE FROM raftpay_outbox")
        with InMemoryClient() as client:
            app.outbox.use(client)
            assert app.wait(app.add(gift("a"))).result == "debit_account_not_found"

    pay_in_a_new_ledger()
    count = threading.active_count()
    for _ in range(3):
        pay_in_a_new_ledger()

    assert threading.active_count() <= count
