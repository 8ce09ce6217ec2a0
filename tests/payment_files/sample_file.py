"""Writes a sample file of payments, and checks that a real cluster has paid it exactly once."""

import time
from pathlib import Path

from raftpay.client import Client
from raftpay.local.cluster import LocalCluster
from raftpay.payment_files import Noun, PayOptions, check_file, pay_file
from raftpay.payment_files.register import CURRENCY
from raftpay_lab.sample import SampleOptions, SamplePaths, write_sample

WAIT_S = 30.0
PAYMENTS = 4000


def sample(folder: Path, cluster: LocalCluster, *, seed: int) -> SamplePaths:
    made = write_sample(folder, SampleOptions(accounts=200, payments=PAYMENTS, seed=seed))
    loaded = pay_file(PayOptions(made.accounts, cluster.addresses, noun=Noun.ACCOUNTS))
    assert (loaded.created, loaded.ending) == (200, "done")
    return made


def posted(client: Client) -> dict[str, int]:
    """What all accounts have been debited, by currency; the same as they have been credited."""
    totals = client.trial_balance().totals
    assert all(total.debits_posted == total.credits_posted for total in totals)
    return {total.currency: total.debits_posted for total in totals if total.currency != CURRENCY}


def assert_paid_once(cluster: LocalCluster, path: Path, before: dict[str, int]) -> None:
    """The ledger has moved by exactly what the file says, and every node has the same ledger."""
    wanted = {currency: total.amount_minor for currency, total in check_file(PayOptions(path)).totals.items()}
    with Client(cluster.addresses) as client:
        moved = {currency: amount - before.get(currency, 0) for currency, amount in posted(client).items()}
        index = max(client.status(address=address).commit_index for address in cluster.addresses)
        digests = {wait_digest(client, address, index) for address in cluster.addresses}
    assert moved == wanted
    assert len(digests) == 1


def wait_digest(client: Client, address: str, index: int) -> str:
    """The digest of a node once it has applied up to index. Nothing is written any more, so it stays."""
    give_up_at = time.monotonic() + WAIT_S
    while client.status(address=address).applied_index < index:
        assert time.monotonic() < give_up_at, f"{address} does not reach index {index}"
    return client.state_digest(address=address).digest
