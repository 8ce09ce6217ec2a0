"""Sums by prefix over 100,000 accounts and over a million: `python -m bench.sums`.

The present sums may take at most 12 times as long over the larger ledger, and no sum may cause an election.
"""

import sys
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from statistics import median
from typing import Final

from bench.cluster import loaded_cluster
from raftpay import Account, BalancesQuery, Client, Transfer, new_id

SIZES: Final = (100_000, 1_000_000)
RATIO_MAX: Final = 12
_BATCH: Final = 5000


def _id(number: int) -> str:
    return f"customers:{number % 20}:{number}"


def _pay(client: Client, accounts: int, stop: threading.Event) -> None:
    """Between customers, so that their balances always add up to 0."""
    first = 0
    while not stop.is_set():
        numbers = range(first, first := first + 1000)
        client.create_transfers([Transfer(new_id(), _id(n * 7919 % accounts), _id(n % accounts), 1) for n in numbers])


def _median_ms(client: Client, query: BalancesQuery, accounts: int) -> float:
    times = []
    for _ in range(15):
        began = time.perf_counter()
        lines = client.balances(query).items
        times.append(1000 * (time.perf_counter() - began))
        assert (sum(line.accounts for line in lines), sum(line.balance for line in lines)) == (accounts, 0)
    return median(times)


def main() -> int:
    with (
        tempfile.TemporaryDirectory() as folder,
        loaded_cluster(Path(folder), accounts=2) as cluster,
        Client(cluster.addresses, deadline_s=60) as client,
        Client(cluster.addresses, deadline_s=60) as payer,
        ThreadPoolExecutor(1) as beside,
    ):
        idle, elections, now = [], 0, BalancesQuery("customers:", 2)
        for opened, size in zip((0, *SIZES), SIZES, strict=False):
            for first in range(opened, size, _BATCH):
                client.create_accounts([Account(_id(number), "EUR") for number in range(first, first + _BATCH)])
            time.sleep(3)  # For the snapshots that the openings have caused.
            before, terms = client.balances(now).time, [client.status().term]
            idle.append(_median_ms(client, now, size))
            terms.append(client.status().term)
            paying = beside.submit(_pay, payer, size, stop := threading.Event())
            try:
                busy = _median_ms(client, now, size)
            finally:
                stop.set()
            paying.result()
            terms.append(client.status().term)
            past = _median_ms(client, BalancesQuery("customers:", 2, at=before), size)
            terms.append(client.status().term)
            elections += terms[-1] - terms[0]
            print(f"{size:>9,} accounts: {idle[-1]:.1f} ms; {busy:.1f} during payments; {past:.1f} as of before those")
            print(f"{'':>9} the term at the start, and after each of the three: {terms}")
    print(f"ratio {idle[1] / idle[0]:.1f} (at most {RATIO_MAX}), elections {elections}")
    return int(idle[1] > RATIO_MAX * idle[0] or elections > 0)


if __name__ == "__main__":
    sys.exit(main())
