"""Applications with more than one schema, engine or connection."""

import pytest
import sqlalchemy as sa
from django.db import connections
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, sessionmaker

from raftpay import Transfer
from raftpay.outbox import OutboxError
from raftpay.outbox.sqlalchemy import Outbox, add_tables, tables
from tests.outbox.application import django_alias, forget_django_alias
from tests.outbox.postgres import new_database

GIFT = Transfer("a", "bank", "shop", 1)


@pytest.fixture(autouse=True)
def no_tables_declared(monkeypatch):
    monkeypatch.setattr(tables, "_declared", {})


@pytest.fixture
def new_engine(request):
    def make(url, **options):
        request.addfinalizer((engine := sa.create_engine(url, **options)).dispose)
        return engine

    return make


@pytest.fixture
def pays(ledger, request):
    def check(sessions, **options):
        """Return whether a caller, a worker and the health all find the tables."""
        request.addfinalizer((outbox := Outbox(sessions, ledger, **options)).close)
        events = []
        outbox.on_event("transfer.made", undo=print)(lambda db, event: events.append(event.transfer.id))
        with sessions.begin() as db:
            entry = outbox.add(db, GIFT)
        state = outbox.wait(entry, 60).state
        while outbox.work():
            pass
        return (state, events, outbox.health().is_ok) == ("done", ["top-up", "a"], True)

    return check


@pytest.mark.medium
@pytest.mark.parametrize("declared", ["Bill:ing", "tenant", None], ids=["named", "translated", "translated from none"])
def test_the_tables_can_be_in_a_schema(postgres, new_engine, pays, declared):
    translations = {"tenant": "Bill:ing", None: "Bill:ing"} if declared != "Bill:ing" else None
    engine = new_engine(new_database(postgres), execution_options={"schema_translate_map": translations})
    add_tables(metadata := sa.MetaData(schema=declared))
    with engine.begin() as connection:
        connection.exec_driver_sql('CREATE SCHEMA "Bill:ing"')
        metadata.create_all(connection)

    assert pays(sessionmaker(engine))


def test_a_naming_convention_may_rename_the_indexes(new_engine, pays, tmp_path):
    add_tables(metadata := sa.MetaData(naming_convention={"ix": "ix_%(constraint_name)s"}))
    metadata.create_all(engine := new_engine(f"sqlite:///{tmp_path}/db"))

    assert pays(sessionmaker(engine))


def test_with_two_schemas_an_outbox_must_be_told_its_own(new_engine, pays, tmp_path):
    add_tables(metadata := sa.MetaData())
    add_tables(sa.MetaData(schema="other"))
    metadata.create_all(engine := new_engine(f"sqlite:///{tmp_path}/db"))

    with pytest.raises(OutboxError, match=r"schemas None, 'other'.*`metadata`"):
        pays(sessionmaker(engine))
    assert pays(sessionmaker(engine), metadata=metadata)


@pytest.mark.parametrize("binding", ["base", "model", "table", "router", "unknown"])
def test_a_session_with_several_engines_uses_that_for_writes_to_the_outbox(new_engine, pays, tmp_path, binding):
    class Base(DeclarativeBase):
        pass

    class Order(Base):
        __tablename__ = "orders"
        id: Mapped[int] = mapped_column(primary_key=True)

    class OtherBase(DeclarativeBase):
        pass

    class RoutingSession(Session):
        def get_bind(self, mapper=None, clause=None, **_):
            return main if self._flushing or isinstance(clause, sa.Update | sa.Delete) else other

    add_tables(Base.metadata)
    main, other = (new_engine(f"sqlite:///{tmp_path}/{name}") for name in ("main", "other"))
    Base.metadata.create_all(main)
    sessions = {
        "base": sessionmaker(other, binds={Base: main}),
        "model": sessionmaker(binds={Order: main}),
        "table": sessionmaker(binds={OtherBase: other, Base.metadata.tables["raftpay_outbox"]: main}),
        "router": sessionmaker(class_=RoutingSession),
        "unknown": sessionmaker(binds={OtherBase: other, Order: main}),
    }[binding]

    if binding == "unknown":
        with pytest.raises(OutboxError, match=r"add the table raftpay_outbox .* to its `binds`"):
            pays(sessions)
    else:
        assert pays(sessions)


@pytest.mark.parametrize("pool", [sa.StaticPool, sa.SingletonThreadPool])
def test_an_engine_with_one_connection_pays_nothing_before_the_commit(new_engine, ledger, pool):
    add_tables(metadata := sa.MetaData())
    metadata.create_all(engine := new_engine("sqlite://", poolclass=pool))
    outbox = Outbox(sessions := sessionmaker(engine), ledger)

    with sessions.begin() as db:
        entry = outbox.add(db, GIFT)
        with pytest.raises(OutboxError, match="inside your transaction"):
            outbox.wait(entry)
        with pytest.raises(OutboxError, match="inside your transaction"):
            outbox.get("a")

    assert ledger.lookup_transfers(["a"]) == [None]
    assert outbox.wait(entry).state == "done"
    outbox.close()


@pytest.mark.medium
@pytest.mark.parametrize("setup", [("blocking", "psycopg")])
def test_serializable_transactions_that_add_different_ids_do_not_conflict(app, ledger):
    sessions = sessionmaker(app.engine.execution_options(isolation_level="SERIALIZABLE"))
    outbox = Outbox(sessions, ledger)

    with sessions.begin() as first, sessions.begin() as second:
        for number in range(4):
            db = (first, second)[number % 2]
            db.execute(sa.text("SET LOCAL enable_seqscan = off"))  # as with a table that is not tiny
            outbox.add(db, Transfer(f"t{number}", "bank", "shop", 1))

    assert app.health().waiting == 4


@pytest.mark.medium
@pytest.mark.parametrize("setup", [("blocking", "psycopg")])
def test_a_handler_runs_inside_the_transaction_of_an_applications_test(app, ledger):
    with app.engine.connect() as connection, connection.begin() as outer:
        outbox = Outbox(sessions := sessionmaker(connection), ledger)
        handler = outbox.handler(lambda db, entry: None)
        with sessions.begin() as db:
            entry = outbox.add(db, GIFT, then=handler)

        assert outbox.wait(entry, 60).state == "done"
        outbox.close()
        outer.rollback()

    assert app.sql("SELECT number FROM raftpay_outbox") == []


@pytest.mark.medium
@pytest.mark.parametrize("setup", [("django", "psycopg")])
def test_django_renews_a_second_connection_that_has_broken(app, database, request):
    second = django_alias(database)
    request.addfinalizer(lambda: forget_django_alias(second))

    @app.outbox.handler
    def read_elsewhere(db, entry):
        connections[second].cursor().execute("SELECT 1")

    connections[second].ensure_connection()
    app.sql("SELECT pg_terminate_backend(:pid, 60000)", pid=connections[second].connection.info.backend_pid)
    entry = app.add(GIFT, then=read_elsewhere)

    assert [app.wait(entry).state, app.wait(entry).state] == ["waiting", "done"]
