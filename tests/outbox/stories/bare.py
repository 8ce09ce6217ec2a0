"""An application without an ORM or a thread, on SQLite in memory. It makes a story several times cheaper."""

import asyncio
import sqlite3
from contextlib import ExitStack, asynccontextmanager, closing, contextmanager, nullcontext
from functools import wraps
from inspect import isawaitable

from raftpay.outbox.api import AsyncOutboxBase
from raftpay.outbox.statements import for_sqlite
from tests.outbox.application import Application, NotingApplication


class _Adapter:
    is_sqlite = True

    def __init__(self, connection):
        self._connection = connection

    @asynccontextmanager
    async def transaction(self, _busy_s):
        with self._connection:
            yield self._connection

    def handling(self, _tx):
        return nullcontext()

    async def execute(self, tx, statement, values):
        return tx.execute(for_sqlite(statement), values).fetchall()

    def try_join(self):
        return None

    def check_may_wait(self):
        pass

    def is_short_of_connections(self):
        return False


class _Bare(Application):
    def __init__(self, _adapter, url, make_client, **options):
        self._stack = ExitStack()
        self._runner = self._stack.enter_context(asyncio.Runner())
        self._connection = self._stack.enter_context(closing(sqlite3.connect(":memory:")))
        with closing(sqlite3.connect(url.removeprefix("sqlite:///"))) as template:
            template.backup(self._connection)
        client = make_client(is_async=True)
        self.outbox = AsyncOutboxBase(_Adapter(self._connection), client, client, options)
        self._stack.callback(lambda: (self(self.outbox.close()), self(client.close())))

    def __call__(self, value):
        return self._runner.get_loop().run_until_complete(value) if isawaitable(value) else value

    def native(self, function):
        @wraps(function)
        async def handler(tx, subject):
            function(tx, subject)

        return handler

    def execute(self, tx, statement, **values):
        return tx.execute(statement, values)

    @contextmanager
    def transaction(self):
        with self._connection:
            yield self._connection

    def sql(self, statement, **values):
        with self._connection:
            return [row[0] for row in self._connection.execute(statement, values)]


class BareApplication(NotingApplication, _Bare):
    pass
