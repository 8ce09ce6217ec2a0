"""`python -m bench.outbox`: what an order costs through raftpay.outbox, and in PostgreSQL alone.

An order is a row, a payment and a fee. The fee goes to a random account, or to one *hot* account. One process makes
the orders through SQLAlchemy, with a thread or a task for each caller. The contestants take turns:

    postgres   the row and the function of bench/postgres/schema.sql, in one transaction
    wait       `add` and the row, which refers to its entry, and then `wait`. A worker runs beside it.
    queue      the same without `wait`. The time runs until the worker has sent everything.
    handler    the same as wait, with a handler that updates the row

With --billing, it instead bills that many subscribers, 500 to a transaction, and keeps all balances in the table.

PostgreSQL is one server without standbys, and the ledger has three nodes. Processor time counts all of them.
"""

import argparse
import asyncio
import contextlib
import random
import statistics
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import batched, product
from pathlib import Path
from typing import Any, Final, NamedTuple
from uuid import uuid7

from sqlalchemy import MetaData, NullPool, create_engine, text
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker, create_async_engine
from sqlalchemy.orm import Session, sessionmaker

from bench.postgres.database import Database
from bench.postgres.processes import processor_s
from raftpay import Account, AsyncClient, Client, Transaction, Transfer
from raftpay.local.cluster import LocalCluster
from raftpay.local.sickness import Sickness
from raftpay.outbox import OutboxEntry
from raftpay.outbox.sqlalchemy import AsyncOutbox, Outbox, add_tables

ACCOUNTS: Final = 10_000
CONTESTANTS: Final = ("postgres", "wait", "queue", "handler")
_ORDER: Final = text("INSERT INTO orders VALUES (:id, 'new')")
_OUTBOX_ORDER: Final = text("INSERT INTO outbox_orders VALUES (:id, 'new')")
_SETTLE: Final = text("UPDATE outbox_orders SET state = :state WHERE id = :id")
_BOOK: Final = text("SELECT transaction_of(:ids, CAST(:debits AS bigint[]), CAST(:credits AS bigint[]), '{100,1}')")
_INVOICES: Final = text("INSERT INTO orders SELECT unnest(CAST(:ids AS uuid[])), 'new'")
_OUTBOX_INVOICES: Final = text("INSERT INTO outbox_orders SELECT unnest(CAST(:ids AS text[])), 'new'")
_BOOK_INVOICES: Final = text(
    """SELECT transaction_of(ARRAY[id, uuidv7()], ARRAY[payer, payer], '{0,1}', '{100,19}')
    FROM unnest(CAST(:ids AS uuid[]), CAST(:payers AS bigint[])) invoices(id, payer)"""
)
_INVOICES_AT_ONCE: Final = 500


class OrderCase(NamedTuple):
    contestant: str
    callers: int
    is_hot: bool


class NewOrder:
    def __init__(self, *, is_hot: bool) -> None:
        self.id = uuid7()
        self._payer, self._payee, fees = random.sample(range(ACCOUNTS - 1), 3)
        # The hot account has the highest id, so PostgreSQL locks it last.
        self._fees = ACCOUNTS - 1 if is_hot else fees

    def booking(self) -> dict[str, object]:
        return {"ids": [self.id, uuid7()], "debits": [self._payer] * 2, "credits": [self._payee, self._fees]}

    def request(self) -> Transaction:
        payer = str(self._payer)
        return Transaction(
            str(self.id), [Transfer("", payer, str(self._payee), 100), Transfer("", payer, str(self._fees), 1)]
        )


def run_threads(url: str, addresses: list[str], case: OrderCase, ends_s: float) -> int:
    """Make orders until `ends_s`, and return their number once all are handled."""
    engine = create_engine(url, pool_size=case.callers + 2)
    sessions = sessionmaker(engine)

    def settle(db: Session, entry: OutboxEntry) -> None:
        db.execute(_SETTLE, {"id": entry.key, "state": entry.state})

    def call() -> int:
        count = 0
        while time.monotonic() < ends_s:
            count += 1
            order = NewOrder(is_hot=case.is_hot)
            with sessions.begin() as db:
                if case.contestant == "postgres":
                    db.execute(_ORDER, {"id": order.id})
                    db.execute(_BOOK, order.booking())
                    continue
                entry = outbox.add(db, order.request(), then=settle if case.contestant == "handler" else None)
                db.execute(_OUTBOX_ORDER, {"id": entry.request_id})
            if case.contestant != "queue":
                assert outbox.wait(entry, 60).state == "done"
        return count

    stop = threading.Event()
    with Client(addresses) as client, ThreadPoolExecutor(case.callers + 1) as threads:
        outbox = Outbox(sessions, client)
        outbox.handler(settle)
        worker = threads.submit(stop.wait if case.contestant == "postgres" else lambda: outbox.run(stop))
        try:
            count = sum(caller.result() for caller in [threads.submit(call) for _ in range(case.callers)])
            while outbox.health().waiting:
                time.sleep(0.02)
        finally:
            stop.set()
        worker.result()
        outbox.close()
    engine.dispose()
    return count


async def run_tasks(url: str, addresses: list[str], case: OrderCase, ends_s: float) -> int:
    """The same as `run_threads`, with asyncio."""
    engine = create_async_engine(url, pool_size=case.callers + 2)
    sessions = async_sessionmaker(engine)

    async def settle(db: AsyncSession, entry: OutboxEntry) -> None:
        await db.execute(_SETTLE, {"id": entry.key, "state": entry.state})

    async def call() -> int:
        count = 0
        while time.monotonic() < ends_s:
            count += 1
            order = NewOrder(is_hot=case.is_hot)
            async with sessions.begin() as db:
                if case.contestant == "postgres":
                    await db.execute(_ORDER, {"id": order.id})
                    await db.execute(_BOOK, order.booking())
                    continue
                entry = await outbox.add(db, order.request(), then=settle if case.contestant == "handler" else None)
                await db.execute(_OUTBOX_ORDER, {"id": entry.request_id})
            if case.contestant != "queue":
                assert (await outbox.wait(entry, 60)).state == "done"
        return count

    async with AsyncClient(addresses) as client, asyncio.TaskGroup() as tasks:
        outbox = AsyncOutbox(sessions, client)
        outbox.handler(settle)
        worker = tasks.create_task(asyncio.sleep(3600) if case.contestant == "postgres" else outbox.run())
        count = sum(await asyncio.gather(*(call() for _ in range(case.callers))))
        while (await outbox.health()).waiting:  # noqa: ASYNC110 - nothing signals this
            await asyncio.sleep(0.02)
        worker.cancel()
    await outbox.close()
    await engine.dispose()
    return count


def bill(url: str, addresses: list[str] | None, count: int) -> int:
    """Bill subscribers, with the price and the tax on two accounts. Without `addresses`, PostgreSQL books alone."""
    engine = create_engine(url)
    sessions = sessionmaker(engine)
    with contextlib.ExitStack() as stack:
        stack.callback(engine.dispose)
        if addresses:
            outbox = Outbox(sessions, stack.enter_context(Client(addresses)), balances=[""])
            stack.callback(outbox.close)
        for numbers in batched(range(count), _INVOICES_AT_ONCE, strict=False):
            ids, payers = [str(uuid7()) for _ in numbers], [2 + number % (ACCOUNTS - 2) for number in numbers]
            with sessions.begin() as db:
                if addresses:
                    legs = ([Transfer("", str(payer), "0", 100), Transfer("", str(payer), "1", 19)] for payer in payers)
                    outbox.add_many(db, map(Transaction, ids, legs, strict=True))
                    db.execute(_OUTBOX_INVOICES, {"ids": ids})
                else:
                    db.execute(_INVOICES, {"ids": ids})
                    db.execute(_BOOK_INVOICES, {"ids": ids, "payers": payers})
        while addresses and outbox.work():
            pass
        assert not addresses or not outbox.health().waiting
    return count


def compare_billing(database: Database, cluster: LocalCluster, nodes: list[int], options: Any) -> None:
    def turn(addresses: list[str] | None, count: int) -> float:
        pids = database.pids + (nodes if addresses else [])
        return measure(lambda _: bill(database.url(), addresses, count), pids, 0)[1] * count / 1000

    turn(None, _INVOICES_AT_ONCE), turn(cluster.addresses, _INVOICES_AT_ONCE)
    for _ in range(options.rounds):
        alone_s, outbox_s = turn(None, options.billing), turn(cluster.addresses, options.billing)
        print(f"The processor's seconds: postgres {alone_s:.1f}, outbox {outbox_s:.1f}, ratio {outbox_s / alone_s:.1f}")
        database.sql("VACUUM")  # Real runs are far enough apart for autovacuum.
    engine = create_engine(database.url(), poolclass=NullPool)
    with engine.connect() as connection:
        sizes = "SELECT sum(pg_total_relation_size(oid)) FROM pg_class WHERE relname ^@ 'raftpay_' AND relkind = 'r'"
        size_bytes = float(connection.scalar(text(sizes)))
    transfer_count = 2 * (options.rounds * options.billing + _INVOICES_AT_ONCE)
    print(f"The outbox's tables have {size_bytes / transfer_count / 10:.0f} MB for 100,000 transfers.")


@contextlib.contextmanager
def servers(settings: str) -> Iterator[tuple[Database, LocalCluster]]:
    with tempfile.TemporaryDirectory(prefix="raftpay-bench-") as name, contextlib.ExitStack() as stack:
        Path(name).chmod(0o755)
        database = Database(Path(name, "postgres"), stack)
        database.start_primary(settings)
        schema = Path(__file__).with_name("postgres").joinpath("schema.sql").read_text()
        database.sql(schema, accounts=ACCOUNTS, transfers=ACCOUNTS)
        database.sql("CREATE TABLE orders (id uuid PRIMARY KEY, state text)")
        add_tables(metadata := MetaData())
        metadata.create_all(engine := create_engine(database.url()))
        engine.dispose()
        database.sql("CREATE TABLE outbox_orders (id text PRIMARY KEY REFERENCES raftpay_outbox (name), state text)")
        cluster = stack.enter_context(LocalCluster(Path(name, "raftpay")))
        cluster.wait_ready()
        with Client(cluster.addresses) as client:
            client.create_accounts([Account(str(number), "EUR") for number in range(ACCOUNTS)]).raise_for_refusal()
        yield database, cluster


def measure(run: Callable[[float], int], pids: list[int], seconds: float) -> tuple[float, float]:
    """Return the orders a second, and the milliseconds of processor time for each."""

    def used_s() -> float:
        return time.process_time() + sum(map(processor_s, pids))

    began_s, used_before_s = time.monotonic(), used_s()
    count = run(began_s + seconds)
    return count / (time.monotonic() - began_s), 1000 * (used_s() - used_before_s) / count


def main(options: Any) -> None:
    delay = f"commit_delay = {round(options.flush_ms * 1000)}\ncommit_siblings = 0\n"
    with servers(delay) as (database, cluster):
        for node in cluster.names if options.flush_ms else ():
            cluster.slow(node, Sickness(disk_ms=options.flush_ms))
        nodes = [pid for name in cluster.names if (pid := cluster.pid(name))]
        if options.billing:
            compare_billing(database, cluster, nodes, options)
            return

        def turn(case: OrderCase, seconds: float) -> tuple[float, float]:
            def run(ends_s: float) -> int:
                given = database.url(), cluster.addresses, case, ends_s
                return asyncio.run(run_tasks(*given)) if options.asyncio else run_threads(*given)

            return measure(run, database.pids + ([] if case.contestant == "postgres" else nodes), seconds)

        for contestant in CONTESTANTS:
            turn(OrderCase(contestant, 4, is_hot=False), 1)
        print("Each cell has orders a second, the processor's ms for each, and that divided by PostgreSQL's.")
        for callers, is_hot in product(options.callers, (False, True)):
            cases = [OrderCase(contestant, callers, is_hot) for contestant in CONTESTANTS]
            rounds = [[turn(case, options.seconds) for case in cases] for _ in range(options.rounds)]
            medians = [
                [statistics.median(each) for each in zip(*turns, strict=True)] for turns in zip(*rounds, strict=True)
            ]
            cells = [
                f"{name} {rate:6.0f}/s {cost_ms:5.2f} ms {cost_ms / medians[0][1]:4.1f}"
                for name, (rate, cost_ms) in zip(CONTESTANTS, medians, strict=True)
            ]
            print(f"{callers:3} callers, {'hot' if is_hot else 'spread':6}  ", "   ".join(cells), flush=True)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--callers", type=int, nargs="+", default=[1, 32])
    parser.add_argument("--asyncio", action="store_true", help="make the callers tasks instead of threads")
    parser.add_argument("--flush-ms", type=float, default=0, help="add this to each flush of a disk, in both systems")
    parser.add_argument("--billing", type=int, metavar="SUBSCRIBERS", help="measure a billing run instead of orders")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=3)
    main(parser.parse_args())
