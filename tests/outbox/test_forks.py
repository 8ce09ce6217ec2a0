"""Processes that inherit an outbox. tests/examples/test_marketplace.py forks a whole application."""

import os
import signal
import subprocess
import sys
from pathlib import Path
from uuid import uuid4

import pytest

from raftpay import Client
from tests.harness.waiting import wait_until

pytestmark = pytest.mark.medium
APPLICATION = """
import os, threading
from sqlalchemy import MetaData, NullPool, create_engine, text
from sqlalchemy.orm import sessionmaker
from raftpay import Account, Transfer
from raftpay.outbox.sqlalchemy import Outbox, add_tables

NAME = os.environ["NAME"]
engine = create_engine("sqlite:///db", poolclass=NullPool, connect_args={"timeout": 60})
sessions = sessionmaker(engine)
add_tables(metadata := MetaData())
metadata.create_all(engine)
outbox = Outbox(sessions)


def add(request):
    with sessions.begin() as db:
        return outbox.add(db, request)


def pay(number):
    return outbox.wait(add(Transfer(f"{NAME}:{number}", f"{NAME}:from", f"{NAME}:to", 1)), 60).state


for side in "from", "to":
    assert outbox.wait(add(Account(f"{NAME}:{side}", "EUR")), 60).state == "done"
"""
UNDER_CELERY = """
from pathlib import Path
from celery import Celery

app = Celery(broker="memory://")


@app.task(name="order")
def order(number):
    Path(f"{pay(number)}-{number}").touch()


for number in range(6):
    order.delay(number)
"""
FORK_DURING_A_ROUND = """
from sqlalchemy import event

began, may_end = threading.Event(), threading.Event()
entry = add(Transfer(f"{NAME}:parent", f"{NAME}:from", f"{NAME}:to", 1))
event.listen(engine, "do_connect", lambda *_: None if began.is_set() else (began.set(), may_end.wait()) and None)
leader = threading.Thread(target=outbox.wait, args=(entry, 60))
leader.start()
began.wait()
if (child := os.fork()) == 0:
    os._exit(pay("child") != "done")
assert os.waitpid(child, 0)[1] == 0
may_end.set()
leader.join()
"""


@pytest.fixture
def name(this_cluster, monkeypatch):
    monkeypatch.setenv("NAME", name := uuid4().hex)
    return name


def paid(cluster, name):
    with Client(cluster.addresses, deadline_s=60) as client:
        return client.lookup_accounts([f"{name}:to"])[0].balance


def test_a_child_sends_although_a_thread_of_its_parent_was_leading_a_round(cluster, name):
    subprocess.run([sys.executable, "-c", APPLICATION + FORK_DURING_A_ROUND], check=True, timeout=200)

    assert paid(cluster, name) == 2


def test_the_workers_of_celery_pay_through_an_outbox_that_their_parent_has_used(outside_programs, cluster, name):
    Path("tasks.py").write_text(APPLICATION + UNDER_CELERY)
    options = ["--app=tasks", "worker", "--concurrency=2", "--without-mingle", "--without-gossip"]

    with subprocess.Popen([sys.executable, "-m", "celery", *options], start_new_session=True) as celery:
        try:
            wait_until(lambda: len(list(Path().glob("done-*"))) == 6, "all orders are done", deadline_s=200)
        finally:
            os.killpg(celery.pid, signal.SIGKILL)

    assert paid(cluster, name) == 6
