"""`python -m tests.gateway.kills [KILLS]`: payers over HTTP follow each error's advice while leaders and gateways die.

Some payers give up after their first error. What each was last told must be true of the ledger, and no order may be
paid twice. Orders that the payer cannot cover are refused, and then tried under a new id.
"""

import http.client
import itertools
import random
import sys
import tempfile
import threading
import time
from collections import Counter
from pathlib import Path

from raftpay import Client, TransferQuery
from raftpay.local.cluster import LocalCluster
from raftpay.local.ports import free_ports
from tests.gateway.web import Http, start

PAYERS = 6
# Shorter than an election, so that payers meet 503 and 504.
DEADLINE_S = 0.15


class Payer(threading.Thread):
    """told: for each id, "yes", or the `happened` of its last problem."""

    def __init__(self, number, gateways, stop):
        super().__init__(name=f"p{number}")
        self.gateways, self.stop, self.dice = gateways, stop, random.Random(number)
        self.told, self.statuses = {}, Counter()

    def run(self):
        for order in itertools.count():
            if self.stop.is_set():
                return
            self.pay(f"{self.name}-{order}")

    def pay(self, order):
        attempt, is_impatient = 0, self.dice.random() < 0.3
        # Money goes both ways, so the same transfer is refused at one time and accepted at another.
        sides = self.dice.choice([("bank", "ann"), ("ann", "bank"), ("ann", "bank")])
        while attempt < 3:
            id_ = f"{order}.{attempt}"
            status, self.told[id_], retry = self.send(id_, order, sides)
            self.statuses[status] += 1
            if retry == "new_id":
                attempt += 1
            elif retry != "same_id" or (is_impatient and self.dice.random() < 0.5) or self.stop.wait(0.01):
                return

    def send(self, id_, order, sides):
        try:
            reply = self.dice.choice(self.gateways).pay(id_, *sides, 1, reference=order)
        except OSError, http.client.HTTPException:
            return 0, "unknown", "same_id"
        return (reply.status, "yes", "") if reply.status < 300 else (reply.status, reply["happened"], reply["retry"])


def wait_paid(payers, count):
    goal, deadline = sum(payer.statuses[201] for payer in payers) + count, time.monotonic() + 60
    while sum(payer.statuses[201] for payer in payers) < goal:
        assert time.monotonic() < deadline, "payments do not go on"
        time.sleep(0.01)


def run(cluster: LocalCluster, kills: int) -> Counter:
    """Returns how often each status was met; 0 stands for no reply."""
    ports, stop = free_ports(2), threading.Event()
    options = ["--config", cluster.config_path, "--deadline", DEADLINE_S]
    gateways = [Http(f"http://127.0.0.1:{port}") for port in ports]
    processes = [start(port, *options) for port in ports]
    payers = [Payer(number, gateways, stop) for number in range(PAYERS)]
    try:
        for name, limit in (("bank", {}), ("ann", {"overdraft_limit": "0"})):
            while gateways[0]("PUT", f"/v1/accounts/{name}", {"currency": "EUR", **limit}).status > 500:
                continue
        for payer in payers:
            payer.start()
        for kill in range(kills):
            wait_paid(payers, 30)
            cluster.kill(leader := cluster.wait_leader())
            wait_paid(payers, 30)
            processes[kill % 2].kill()
            processes[kill % 2].wait()
            cluster.start_node(leader)
            processes[kill % 2] = start(ports[kill % 2], *options)
            cluster.wait_ready()
    finally:
        stop.set()
        for payer in filter(threading.Thread.is_alive, payers):
            payer.join()
        for process in processes:
            process.terminate()
        assert [process.wait() for process in processes] == [0, 0]
    judge(cluster, {id_: told for payer in payers for id_, told in payer.told.items()})
    return sum((payer.statuses for payer in payers), Counter())


def judge(cluster, told):
    with Client(cluster.addresses, deadline_s=60) as client:
        orders = {one.id: one.reference for one in client.iter_transfers(TransferQuery(limit=1000))}
    assert not [id_ for id_, word in told.items() if word == "yes" and id_ not in orders], "lost"
    assert not [id_ for id_ in orders if told[id_] == "no"], "paid, although its payer was told otherwise"
    assert len(set(orders.values())) == len(orders), "an order was paid twice"


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder, LocalCluster(Path(folder)) as local:
        local.wait_ready()
        statuses = run(local, int(sys.argv[1]) if sys.argv[1:] else 20)
    sys.stdout.write(f"all were told the truth; replies by status: {dict(sorted(statuses.items()))}\n")
