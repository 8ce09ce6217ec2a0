"""The README's application on PostgreSQL and three nodes, with many callers who repeat themselves."""

import contextlib
import json
import os
import socket
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPConnection
from itertools import count

import pytest
import sqlalchemy as sa

from raftpay import Account, Client
from tests.docs.manual import block
from tests.harness.waiting import wait_until
from tests.outbox.postgres import new_database

pytestmark = pytest.mark.medium
CALLERS = 32
CENTS = 1999
# This notes each answer of an entry that is committed.
COUNT_HANDLING = """
CREATE TABLE handled (id text);
CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql AS $$
    BEGIN INSERT INTO handled VALUES (NEW.request_id); RETURN NEW; END $$;
CREATE TRIGGER note AFTER UPDATE OF state ON raftpay_outbox FOR EACH ROW EXECUTE FUNCTION note()"""


@contextlib.contextmanager
def application(folder, url, cluster):
    """Run two web processes and a worker, and give their address."""
    async_url = sa.make_url(url).set(drivername="postgresql+asyncpg").render_as_string(hide_password=False)
    (folder / "db.py").write_text(block("outbox-fastapi-db", ("sqlite+aiosqlite:///shop.db", async_url)))
    (folder / "main.py").write_text(block("readme-outbox"))
    options = {"cwd": folder, "env": os.environ | {"RAFTPAY_CONFIG": str(cluster.config_path)}}
    subprocess.run([sys.executable, "db.py"], check=True, **options)
    with contextlib.ExitStack() as stack:
        listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        log = stack.enter_context((folder / "log").open("w"))
        web = ["uvicorn", "main:app", "--no-access-log", "--fd", str(listener.fileno())]
        for words in (web, web, ["raftpay.outbox", "main:outbox", "run"]):
            command = [sys.executable, "-m", *words]
            process = stack.enter_context(
                subprocess.Popen(command, pass_fds=[listener.fileno()], stderr=log, **options)
            )
            stack.callback(process.kill)
        yield listener.getsockname()


def test_each_order_is_paid_and_handled_once_although_the_leader_is_killed(postgres, own_cluster, tmp_path):
    engine = sa.create_engine(url := new_database(postgres), poolclass=sa.NullPool)
    answers, is_over = {}, threading.Event()

    def sql(statement):
        with engine.begin() as connection:
            result = connection.exec_driver_sql(statement)
            return result.all() if result.returns_rows else None

    def call(caller):
        """Two callers send each order at about the same time, and each of them sends it twice."""
        for number in count():
            order = f"order-{caller // 2}-{number}"
            for _ in range(2):
                with contextlib.closing(HTTPConnection(*address, timeout=120)) as connection:
                    connection.request("PUT", f"/orders/{order}?cents={CENTS}")
                    reply = connection.getresponse()
                    assert reply.status == 200, (tmp_path / "log").read_text()
                    answers.setdefault(order, set()).add(json.load(reply)["state"])
            if is_over.is_set():
                return

    def wait_for_orders():
        wanted = len(answers) + 2 * CALLERS
        wait_until(lambda: len(answers) >= wanted or any(each.done() for each in callers), deadline_s=120)

    with Client(own_cluster.addresses, deadline_s=60) as client, application(tmp_path, url, own_cluster) as address:
        client.create_accounts([Account("customers", "EUR"), Account("sales", "EUR")]).raise_for_refusal()
        sql(COUNT_HANDLING)
        with ThreadPoolExecutor(CALLERS) as threads:
            callers = [threads.submit(call, caller) for caller in range(CALLERS)]
            try:
                wait_for_orders()
                own_cluster.kill(own_cluster.wait_leader())
                wait_for_orders()
            finally:
                is_over.set()
        for caller in callers:
            caller.result()
        wait_until(lambda: not sql("SELECT 1 FROM raftpay_outbox WHERE state = 'waiting'"), deadline_s=120, pause_s=0.2)
        (sales,) = client.lookup_accounts(["sales"])

    assert sales.balance == CENTS * len(answers)
    assert dict(sql("SELECT id, state FROM orders JOIN raftpay_outbox ON name = id")) == dict.fromkeys(answers, "done")
    assert sorted(id_ for (id_,) in sql("SELECT id FROM handled")) == sorted(answers)
    assert set().union(*answers.values()) <= {"done", "waiting"}
