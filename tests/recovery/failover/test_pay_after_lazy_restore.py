"""Files are paid after a lazy restore, although the history of other payments has not arrived."""

import re

import pytest

from raftpay.errors import ConfigError
from raftpay.payment_files import Layout, PayOptions, PayRun
from tests.payment_files.back_office import HEADER
from tests.recovery.backup.ledgers import batch
from tests.recovery.failover.lazy_restores import BATCHES, Backup, running
from tests.server.cluster import run_scenario

WAGES = "Nr," + HEADER + "1,alice,bob,10.00,EUR,Wage\n2,alice,bob,20.00,EUR,Bonus\n"
NEW = {"is_new": True, "layout": Layout(key="Nr")}


@pytest.mark.usefixtures("in_process_nodes")
def test_wages_are_paid_and_copies_recognised_while_history_is_missing(tmp_path):
    backup = Backup.make(tmp_path / "backup", [batch(number) for number in range(BATCHES)])
    config, _, _ = backup.restore(is_copy=True)
    backup.hide_history()

    async def pay(name, text, **options):
        (tmp_path / name).write_text(text)
        summary = await PayRun(PayOptions(tmp_path / name, config.client_addresses, patience_s=20, **options)).pay()
        return summary.created

    async def scenario():
        async with running(config) as (cluster, client):
            await client.open_books()
            await client.admit_writes()
            assert await pay("january.csv", WAGES, run="january", **NEW) == 2
            with pytest.raises(ConfigError, match=re.escape("--run january, begun")):
                await pay("february.csv", WAGES, run="february", **NEW)
            assert await pay("february.csv", WAGES, run="february", is_again=True, **NEW) == 2
            assert await pay("longer.csv", WAGES + "3,alice,bob,35.00,EUR,Travel\n", run="january") == 1
            assert all(node.replica.archive.is_partial for node in cluster.nodes.values())

    run_scenario(scenario)
