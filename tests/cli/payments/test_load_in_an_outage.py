"""`transaction load` when the cluster goes away after it has refused the lines, but before they are explained."""

import json
from pathlib import Path

import pytest

from raftpay import Account, Client
from raftpay.app import bulk_sender
from raftpay.local.cluster import LocalCluster
from raftpay_cli.exits import ExitCode
from tests.cli.payments.commands import raftpay

COUNT = 10
UNPAYABLE = [
    {"transfer": {"id": f"t-{n}", "debit_account": "bank", "credit_account": "nobody", "amount_minor": 1}}
    for n in range(COUNT)
]


@pytest.mark.long
def test_only_one_lookup_waits_for_the_cluster(processes, tmp_path, monkeypatch):
    file = Path(tmp_path, "in.jsonl")
    file.write_text("\n".join(map(json.dumps, UNPAYABLE)))
    lookups = []
    with LocalCluster(tmp_path / "data", nodes=1) as cluster:
        cluster.wait_ready()
        with Client(cluster.addresses, deadline_s=60) as client:
            client.create_accounts([Account("bank", "EUR"), Account("ann", "EUR")])

        def count_calls(name):
            method = getattr(Client, name)
            monkeypatch.setattr(Client, name, lambda *given, **how: lookups.append(name) or method(*given, **how))

        def create_and_stop_cluster(client, batch, create=bulk_sender._create):
            outcomes = create(client, batch)
            cluster.kill_all()
            for name in ("lookup_accounts", "lookup_transfers", "lookup_transactions"):
                count_calls(name)
            return outcomes

        monkeypatch.setattr(bulk_sender, "_create", create_and_stop_cluster)

        done = raftpay("transaction", "load", str(file), "--config", str(cluster.config_path), "--deadline", "5")

    assert (done.exit_code, len(lookups)) == (ExitCode.REFUSED, 1), done.output
    assert " ".join(done.stderr.split()).count("To check that, run the file again") == 1
