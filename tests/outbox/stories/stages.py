"""Where stories run: within this process on SQLite and a ledger in memory, or in real processes on real servers.

A stage empties its database for each story. `call` runs a method of the program with a given name, such as "old web",
and returns None if that program crashes. The next call starts it again.
"""

import multiprocessing
import sqlite3
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager

import sqlalchemy as sa

from raftpay import AsyncClient, Client
from raftpay.outbox.sqlalchemy import add_tables
from raftpay.testing import AsyncInMemoryClient, InMemoryClient
from tests.outbox.stories.plot import CUSTOMERS
from tests.outbox.stories.program import Crash, Host, Program
from tests.outbox.stories.sqlalchemy_shop import Base, without_fsync


def start_program(name, host, client, prefix):
    return Program(host, client, prefix, is_new=name.startswith("new"), prunes=name.endswith("pruner"))


class Stage:
    def __init__(self, adapter, folder, url):
        self.traces = folder / "traces"
        self._host_arguments = adapter, url, f"sqlite:///{folder}/second.db", self.traces
        self.engine = without_fsync(sa.create_engine(url))
        self.second = without_fsync(sa.create_engine(self._host_arguments[2]))
        add_tables(metadata := sa.MetaData())
        metadata.create_all(self.engine)
        Base.metadata.create_all(self.engine)
        Base.metadata.create_all(self.second)
        self._tables = [*metadata.tables, *Base.metadata.tables]

    def sql(self, statement, engine=None):
        with (engine or self.engine).begin() as connection:
            result = connection.exec_driver_sql(statement)
            return [tuple(row) for row in result] if result.returns_rows else None

    def _empty(self):
        self.traces.write_text("")
        self.sql("DELETE FROM audit", self.second)
        with self.engine.begin() as connection:
            for table in self._tables:
                connection.exec_driver_sql(f"DELETE FROM {table}")
            connection.exec_driver_sql("INSERT INTO turn VALUES (0)")
            for name in CUSTOMERS:
                connection.exec_driver_sql(f"INSERT INTO customers VALUES ('{name}', 0)")

    def close(self):
        self.engine.dispose()
        self.second.dispose()


class LocalStage(Stage):
    has_row_locks = False

    def __init__(self, adapter, folder):
        super().__init__(adapter, folder, f"sqlite:///{folder}/shop.db")
        self._host = Host(*self._host_arguments, is_real_process=False)
        self._programs = {}

    @contextmanager
    def story(self, prefix):
        """Give a client of the story's ledger."""
        self._empty()
        with InMemoryClient() as ledger:
            self._prefix = prefix
            self._client = AsyncInMemoryClient(ledger.ledger) if self._host.shop.is_async else ledger
            try:
                yield ledger
            finally:
                for name in [*self._programs]:
                    self.stop(name)
                self._host.shop.finish(self._client.close())

    def call(self, name, method, *arguments):
        if name not in self._programs:
            self._programs[name] = start_program(name, self._host, self._client, self._prefix)
        try:
            return getattr(self._programs[name], method)(*arguments)
        except Crash:
            self.stop(name)
            return None

    def call_together(self, names, method, *arguments):
        return [self.call(name, method, *arguments) for name in names]

    def stop(self, name):
        self._programs.pop(name).close()

    @contextmanager
    def lock(self, id_):
        """Lock the whole database, as any writer in SQLite does. Give the function that releases it."""
        with closing(sqlite3.connect(self.engine.url.database, check_same_thread=False)) as connection:
            connection.execute("BEGIN IMMEDIATE")
            yield connection.rollback

    def close(self):
        self._host.shop.close()
        super().close()


def serve(pipe, name, host_arguments, addresses, prefix):
    host = Host(*host_arguments, is_real_process=True)
    program = start_program(name, host, (AsyncClient if host.shop.is_async else Client)(addresses), prefix)
    while True:
        method, arguments = pipe.recv()
        pipe.send(getattr(program, method)(*arguments))


class RealStage(Stage):
    has_row_locks = True

    def __init__(self, adapter, folder, url, addresses):
        super().__init__(adapter, folder, url)
        self._addresses = addresses
        self._context = multiprocessing.get_context("forkserver")
        self._context.set_forkserver_preload([__name__, "psycopg", "asyncpg", "aiosqlite"])
        self._programs = {}

    @contextmanager
    def story(self, prefix):
        self._empty()
        self._prefix = prefix
        with Client(self._addresses, deadline_s=60) as ledger:
            try:
                yield ledger
            finally:
                for name in [*self._programs]:
                    self.stop(name)

    def _start(self, name):
        if name not in self._programs:
            pipe, other_end = self._context.Pipe()
            arguments = other_end, name, self._host_arguments, self._addresses, self._prefix
            (process := self._context.Process(target=serve, args=arguments)).start()
            other_end.close()
            self._programs[name] = process, pipe

    def call(self, name, method, *arguments):
        self._start(name)
        process, pipe = self._programs[name]
        pipe.send((method, arguments))
        try:
            return pipe.recv()
        except EOFError:
            process.join()
            assert process.exitcode < 0, f"{name} has raised an error"
            self.stop(name)
            return None

    def call_together(self, names, method, *arguments):
        for name in names:
            self.call(name, "health")  # It has then connected, so the calls begin at the same time.
        with ThreadPoolExecutor(len(names)) as threads:
            return list(threads.map(lambda name: self.call(name, method, *arguments), names))

    def stop(self, name):
        process, pipe = self._programs.pop(name)
        process.kill()
        process.join()
        pipe.close()

    @contextmanager
    def lock(self, id_):
        with self.engine.connect() as connection:
            connection.execute(sa.text("SELECT 1 FROM orders WHERE id = :id FOR UPDATE"), {"id": id_})
            yield connection.rollback
