"""The stories' tables, and their handlers' work as a user of SQLAlchemy writes it. django_shop.py is its twin."""

import asyncio
from contextlib import contextmanager, suppress
from inspect import isawaitable

import sqlalchemy as sa
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column, sessionmaker

from raftpay.outbox import OutboxError
from raftpay.outbox.sqlalchemy import AsyncOutbox, Outbox
from tests.outbox.stories.model import MODULUS

# A lock that is held for ever would be waited for this long.
SQLITE_OPTIONS = {"timeout": 60}


class Base(DeclarativeBase):
    pass


class Customer(Base):
    __tablename__ = "customers"
    id: Mapped[str] = mapped_column(primary_key=True)
    credits: Mapped[int] = mapped_column(sa.BigInteger, default=0)


class OrderRow(Base):
    __tablename__ = "orders"
    id: Mapped[str] = mapped_column(primary_key=True)
    state: Mapped[str] = mapped_column(default="waiting")
    mark: Mapped[int] = mapped_column(sa.BigInteger, default=0)


class Audit(Base):
    """Its rows belong into the second database."""

    __tablename__ = "audit"
    id: Mapped[int] = mapped_column(primary_key=True)


# The committed calls of handlers. Each first updates the one row of `turn`, so they are numbered in order of commit.
CALLS = sa.Table(
    "calls",
    Base.metadata,
    sa.Column("number", sa.Integer, primary_key=True),
    sa.Column("handler", sa.Text),
    sa.Column("id", sa.Text),
)
TURN = sa.Table("turn", Base.metadata, sa.Column("number", sa.Integer))
_TAKE_TURN = TURN.update().values(number=0)
_SET_STATE = sa.text("UPDATE orders SET state = :state WHERE id = :order")


def without_fsync(engine):
    if engine.dialect.name == "sqlite":
        sa.event.listen(engine, "connect", lambda driver, _: driver.cursor().execute("PRAGMA synchronous = OFF"))
    return engine


class SqlAlchemyShop:
    """`before_statement` is called before each statement, and may raise."""

    def __init__(self, url, second_url, before_statement, *, is_async):
        self.is_async = is_async
        self._runner = asyncio.Runner()
        self._engines = [self._engine(url), self._engine(second_url)]
        main, second = self._engines
        self._sessions = (async_sessionmaker if is_async else sessionmaker)(main, binds={Audit: second})
        sa.event.listen(getattr(main, "sync_engine", main), "before_cursor_execute", lambda *_: before_statement())

    def _engine(self, url):
        url = sa.make_url(url)
        options = {"connect_args": SQLITE_OPTIONS} if url.drivername == "sqlite" else {}
        if not self.is_async:
            return without_fsync(sa.create_engine(url, **options))
        driver = "sqlite+aiosqlite" if options else "postgresql+asyncpg"
        engine = create_async_engine(url.set(drivername=driver), **options)
        without_fsync(engine.sync_engine)
        return engine

    def new_outbox(self, client, **options):
        return (AsyncOutbox if self.is_async else Outbox)(self._sessions, client, **options)

    def finish(self, value):
        return self._runner.run(value) if isawaitable(value) else value

    def close(self):
        for engine in self._engines:
            self.finish(engine.dispose())
        self._runner.close()

    @contextmanager
    def transaction(self):
        session = self._sessions()
        try:
            yield session
            self.finish(session.commit())
        finally:
            self.finish(session.close())

    def call(self, db, method, *arguments):
        """Run one of the methods below. An AsyncSession passes each call on to the Session inside it, as this does."""
        function = getattr(self, method)
        return db.run_sync(function, *arguments) if self.is_async else function(db, *arguments)

    def take_turn(self, db, handler, id_):
        db.connection().execute(_TAKE_TURN)
        db.connection().execute(CALLS.insert(), {"handler": handler, "id": id_})

    def store(self, db, id_):
        db.merge(OrderRow(id=id_))

    def set_state(self, db, id_, state):
        """This goes past the session, whose flush would hide a change that an earlier handler has left in it."""
        db.connection().execute(_SET_STATE, {"order": id_, "state": state})

    def next_action(self, db):
        db.flush()

    def on_commit(self, db, callback):
        sa.event.listen(db, "after_commit", lambda _: callback())

    def increment(self, db, id_, name):
        db.get_one(Customer, name).credits = Customer.credits + 10

    def add(self, db, id_, name):
        db.get_one(Customer, name).credits += 10

    def add_under_lock(self, db, id_, name):
        db.get_one(Customer, name, with_for_update=True).credits += 10

    def copy(self, db, id_, name):
        credits = db.get_one(Customer, name).credits
        db.get_one(OrderRow, id_).mark = credits

    def refresh(self, db, id_, name):
        db.refresh(customer := db.get_one(Customer, name))
        db.get_one(OrderRow, id_).mark = customer.credits

    def expire_all(self, db, id_, name):
        db.expire_all()
        self.copy(db, id_, name)

    def bulk_update(self, db, id_, name):
        db.execute(sa.update(Customer).values(credits=(2 * Customer.credits + 1) % MODULUS))

    def count(self, db, id_, name):
        count = db.scalar(sa.select(sa.func.count()).where(OrderRow.state == "done"))
        db.get_one(OrderRow, id_).mark = count

    def savepoint(self, db, id_, name):
        with suppress(sa.exc.IntegrityError), db.begin_nested():
            db.execute(sa.update(Customer).values(credits=0))
            db.execute(sa.insert(Customer).values(id=name))

    def commit(self, db, id_, name):
        self.increment(db, id_, name)
        db.commit()
        db.connection().commit()

    def second_database(self, db, id_, name):
        db.scalar(sa.select(Audit).limit(1))
        with suppress(OutboxError):
            db.execute(sa.insert(Audit))
