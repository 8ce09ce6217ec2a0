"""An application with an outbox, which looks the same to a test through every adapter. All its methods block."""

import asyncio
import re
import threading
from contextlib import ExitStack, contextmanager
from functools import wraps
from inspect import isawaitable
from uuid import uuid4

import django
import sqlalchemy as sa
from django.conf import settings
from django.core.management import call_command
from django.db import connections, transaction
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import sessionmaker

from raftpay.outbox.django import Outbox as DjangoOutbox
from raftpay.outbox.sqlalchemy import AsyncOutbox, Outbox, add_tables

ADAPTERS = ("blocking", "async", "django")


def create_tables(adapter, url):
    """As the adapter's users would. `handled` stands for the application's own tables."""
    metadata = sa.MetaData()
    sa.Table("handled", metadata, sa.Column("number", sa.Integer, primary_key=True), sa.Column("what", sa.Text))
    if adapter == "django":
        alias = django_alias(url)
        call_command("migrate", database=alias, verbosity=0)
        forget_django_alias(alias)
    else:
        add_tables(metadata)
    metadata.create_all(sa.create_engine(url, poolclass=sa.NullPool))


def set_up_django():
    if not settings.configured:
        settings.configure(INSTALLED_APPS=["raftpay.outbox.django"])
        django.setup()


def django_alias(url, **sqlite_options):
    set_up_django()
    url = sa.make_url(url)
    database = {
        "NAME": url.database,
        "HOST": url.host,
        "PORT": url.port,
        "USER": url.username,
        "PASSWORD": url.password,
    }
    if url.drivername == "sqlite":
        options = {"transaction_mode": "IMMEDIATE"} | sqlite_options
        database |= {"ENGINE": "django.db.backends.sqlite3", "OPTIONS": options}
    else:
        database["ENGINE"] = "django.db.backends.postgresql"
    alias = uuid4().hex
    connections.settings[alias] = connections.configure_settings({"default": database})["default"]
    return alias


def forget_django_alias(alias):
    connections[alias].close()
    del connections[alias], connections.settings[alias]


class Application:
    """One process's view of a database. `make_client(is_async)` returns a client that the application then owns.

    A handler is a plain function of a transaction and a subject, and calls `execute`. `native` adapts it.
    """

    def __init__(self, adapter, url, make_client, *, async_driver="psycopg", **options):
        self.adapter = adapter
        self._stack = ExitStack()
        self.engine = sa.create_engine(url)
        self._stack.callback(self.engine.dispose)
        if adapter == "async":
            self._start_loop()
        self.client = make_client(adapter == "async")
        self._stack.callback(lambda: self(self.client.close()))
        options = {"controller": self.client} | options
        if adapter == "django":
            self.alias = django_alias(url)
            self._stack.callback(forget_django_alias, self.alias)
            self.outbox = DjangoOutbox(self.client, using=self.alias, **options)
        elif adapter == "blocking":
            self.sessions = sessionmaker(self.engine)
            self.outbox = Outbox(self.sessions, self.client, **options)
        else:
            driver = "sqlite+aiosqlite" if self.is_sqlite else f"postgresql+{async_driver}"
            engine = create_async_engine(self.engine.url.set(drivername=driver))
            self._stack.callback(lambda: self(engine.dispose()))
            self.sessions = async_sessionmaker(engine)
            self.outbox = AsyncOutbox(self.sessions, self.client, **options)
        self._stack.callback(lambda: self(self.outbox.close()))

    @property
    def is_sqlite(self):
        return self.engine.dialect.name == "sqlite"

    def _start_loop(self):
        self.loop = asyncio.new_event_loop()
        thread = threading.Thread(target=self.loop.run_forever, daemon=True)
        thread.start()
        self._stack.callback(self.loop.close)
        self._stack.callback(thread.join)
        self._stack.callback(self.loop.call_soon_threadsafe, self.loop.stop)

    def close(self):
        self._stack.close()

    def end_thread(self):
        """Django has a connection for each thread."""
        if self.adapter == "django":
            connections[self.alias].close()

    def __call__(self, value):
        """Return the result of a call to the outbox."""

        async def awaited():
            return await value

        return asyncio.run_coroutine_threadsafe(awaited(), self.loop).result() if isawaitable(value) else value

    def native(self, function):
        if self.adapter != "async":
            return function

        @wraps(function)
        async def handler(session, subject):
            await session.run_sync(function, subject)

        return handler

    def execute(self, tx, statement, **values):
        if self.adapter != "django":
            return tx.execute(sa.text(statement), values)
        with connections[tx].cursor() as cursor:
            cursor.execute(re.sub(r":(\w+)", r"%(\1)s", statement), values)
            return cursor.fetchall() if cursor.description else None

    @contextmanager
    def transaction(self):
        if self.adapter == "django":
            with transaction.atomic(self.alias):
                yield self.alias
            return
        session = self.sessions()
        try:
            yield session
            self(session.commit())
        finally:
            self(session.close())

    def sql(self, statement, **values):
        """Run a statement beside the outbox, and return the first column of its rows."""
        with self.engine.begin() as connection:
            result = connection.execute(sa.text(statement), values)
            return list(result.scalars()) if result.returns_rows else None


class NotingApplication(Application):
    """Its handlers note what they get in the table `handled`. They raise for the keys in `broken`."""

    def __init__(self, *arguments, **options):
        super().__init__(*arguments, **options)
        self.broken = set()

        def note(tx, entry):
            self.note(tx, f"{entry.request.id} {entry.state}")
            if entry.key in self.broken:
                raise RuntimeError("broken")

        self.handler = self.outbox.on_lost(self.outbox.handler(self.native(note)))

    def note(self, tx, what):
        self.execute(tx, "INSERT INTO handled (what) VALUES (:what)", what=what)

    def subscribe(self, *kinds, **options):
        def note_event(tx, event):
            self.note(tx, f"{event.kind} {event.transfer.id}")
            if event.transfer.id in self.broken:
                raise RuntimeError("broken")

        def undo(tx, event):
            self.note(tx, f"undo {event.kind} {event.transfer.id}")

        self.outbox.on_event(*kinds, undo=self.native(undo), **options)(self.native(note_event))

    def add(self, request, **options):
        with self.transaction() as tx:
            return self(self.outbox.add(tx, request, **{"then": self.handler} | options))

    def wait(self, entry, timeout_s=30):
        return self(self.outbox.wait(entry, timeout_s))

    def health(self):
        return self(self.outbox.health())

    def work(self):
        """End the pauses of failed entries, work until nothing gets done, and return all that has been handled."""
        self.sql("UPDATE raftpay_outbox SET due_at = added_at WHERE due_at IS NOT NULL")
        while self(self.outbox.work()):
            pass
        return self.handled()

    def handled(self):
        return self.sql("SELECT what FROM handled ORDER BY number")
