"""The example shop under a real gunicorn with eight workers, while one leader after another is killed."""

import json
import os
import socket
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from http.client import HTTPConnection
from pathlib import Path

from raftpay import Client

HERE = Path(__file__).resolve().parent
WORKERS = 8
LIMIT_S = 120
TOP_UP = 10**8
PRICE = 100


@contextmanager
def gunicorn(cluster, folder):
    paths = [HERE, HERE.parents[1] / "examples" / "shop", os.environ.get("PYTHONPATH")]
    environment = os.environ | {
        "RAFTPAY_CONFIG": str(cluster.config_path),
        "DJANGO_SETTINGS_MODULE": "store.settings",
        "PYTHONPATH": os.pathsep.join(map(str, filter(None, paths))),
        "HOME": str(folder),
        "XDG_RUNTIME_DIR": str(folder),
    }
    with socket.create_server(("127.0.0.1", 0)) as listener, (folder / "log").open("w") as log:
        options = [f"--workers={WORKERS}", "--preload", f"--timeout={LIMIT_S}", f"--bind=fd://{listener.fileno()}"]
        command = [sys.executable, "-m", "gunicorn", *options, "shop_under_gunicorn:application"]
        with subprocess.Popen(command, cwd=folder, env=environment, pass_fds=[listener.fileno()], stderr=log) as server:
            try:
                yield listener.getsockname()
            finally:
                server.terminate()
    assert server.returncode == 0
    assert "Traceback" not in (folder / "log").read_text()


def test_no_payment_is_lost_or_doubled(outside_programs, own_cluster, tmp_path):
    shipped = {f"customer{number}": 0 for number in range(WORKERS)}
    workers = set()
    is_over = threading.Event()

    def ask(method, path, form=None):
        with closing(HTTPConnection(*address, timeout=LIMIT_S)) as connection:
            connection.request(method, path, form, {"Content-Type": "application/x-www-form-urlencoded"})
            reply = connection.getresponse()
            assert reply.status in (200, 202)
            workers.add(reply.headers["Worker"])
            return json.load(reply)

    def post_twice(path, form=None):
        ask("POST", path, form)
        return ask("POST", path, form)

    def buy(name):
        post_twice("/top-ups", f"id={name}&customer={name}&cents={TOP_UP}")
        while not is_over.is_set():
            order = post_twice("/orders", f"id={name}-{shipped[name]}&customer={name}&cents={PRICE}")["id"]
            post_twice(f"/orders/{order}/ship")
            assert ask("GET", f"/orders/{order}")["state"] == "paid"
            shipped[name] += 1

    def wait_for_orders():
        wanted = sum(shipped.values()) + 30
        own_cluster.wait(lambda: sum(shipped.values()) >= wanted or None, LIMIT_S, "the shop has stopped selling")

    with gunicorn(own_cluster, tmp_path) as address, ThreadPoolExecutor(WORKERS) as pool:
        customers = [pool.submit(buy, name) for name in shipped]
        try:
            for _ in range(3):
                wait_for_orders()
                own_cluster.kill(leader := own_cluster.wait_leader())
                wait_for_orders()
                own_cluster.start_node(leader)
        finally:
            is_over.set()
            for customer in customers:
                customer.result()

    with Client(own_cluster.addresses, deadline_s=LIMIT_S) as client:
        sales, fees, *wallets = client.lookup_accounts(["shop:sales", "shop:fees", *map("wallet:{}".format, shipped)])
    assert len(workers) == WORKERS
    assert [(one.balance, one.debits_pending) for one in wallets] == [(TOP_UP - PRICE * n, 0) for n in shipped.values()]
    assert (sales.balance, fees.balance) == (97 * sum(shipped.values()), 3 * sum(shipped.values()))
