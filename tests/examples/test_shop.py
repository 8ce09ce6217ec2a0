"""The Django shop in examples/shop agrees with the ledger."""

import json
import os
import subprocess
import sys
from pathlib import Path

from raftpay import Client

SHOP = Path(__file__).resolve().parents[2] / "examples" / "shop"


def test_the_shop_passes_its_own_tests_without_a_cluster(outside_programs, tmp_path):
    command = [sys.executable, SHOP / "manage.py", "test", "store"]

    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=120)

    assert done.returncode == 0, done.stderr
    assert "Ran 5 tests" in done.stderr


def test_the_shop_agrees_with_the_ledger_after_worker_crashes_and_a_killed_leader(
    outside_programs, own_cluster, tmp_path
):
    environment = os.environ | {
        "RAFTPAY_CONFIG": str(own_cluster.config_path),
        "DJANGO_SETTINGS_MODULE": "store.settings",
        "PYTHONPATH": os.pathsep.join(filter(None, [str(SHOP), os.environ.get("PYTHONPATH")])),
    }
    command = [sys.executable, Path(__file__).with_name("shop_with_crashes.py")]
    with subprocess.Popen(command, cwd=tmp_path, env=environment, stdout=subprocess.PIPE, text=True) as shop:
        assert shop.stdout.readline() == "busy\n"
        own_cluster.kill(own_cluster.wait_leader())
        assert shop.poll() is None, "the leader must die while the worker has work"
        seen = json.loads(shop.stdout.read())

    def total(state, customers=("ann", "ben"), percent=100):
        chosen = [one for one in seen["orders"] if one["state"] == state and one["customer_id"] in customers]
        return sum(one["cents"] * percent // 100 for one in chosen)

    with Client(own_cluster.addresses, deadline_s=60) as client:
        ann, ben, sales, fees = client.lookup_accounts(["wallet:ann", "wallet:ben", "shop:sales", "shop:fees"])
    assert {one["state"] for one in seen["orders"]} == {"reserved", "declined", "paid", "cancelled", "refunded"}
    assert seen["crashes"] > 10
    assert seen["results"].count("exists") > 10, "crashes came between the ledger's answer and the commit"
    for name, wallet in (("ann", ann), ("ben", ben)):
        assert (wallet.balance, wallet.debits_pending) == (10_000 - total("paid", [name]), total("reserved", [name]))
    assert (sales.balance + fees.balance, fees.balance) == (total("paid"), total("paid", percent=3))
