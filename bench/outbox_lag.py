"""`python -m bench.outbox_lag`: how long a payment takes from its commit in the application to the table of balances.

An application adds 1,000 payments a second from random accounts. One worker sends them, and keeps all balances.
"""

import random
import statistics
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Final
from uuid import uuid7

from sqlalchemy import create_engine, text
from sqlalchemy.orm import sessionmaker

from bench.outbox import ACCOUNTS, servers
from raftpay import Client, Transfer
from raftpay.outbox.sqlalchemy import Outbox

_SECONDS: Final = 20
_BATCHES_A_SECOND: Final = 20
_BATCH: Final = 50
# Each payment gives this account one cent, so its balance counts the payments that the table reflects.
_COUNT: Final = text("SELECT balance FROM raftpay_balance WHERE id = '0'")


def main() -> None:
    with servers("") as (database, cluster), Client(cluster.addresses) as client, ThreadPoolExecutor() as threads:
        sessions = sessionmaker(create_engine(database.url()))
        outbox = Outbox(sessions, client, balances=[""])
        outbox.work()
        stop, began_s = threading.Event(), time.monotonic()
        due_s = [began_s + number / _BATCHES_A_SECOND for number in range(_SECONDS * _BATCHES_A_SECOND)]

        def pay() -> None:
            for at_s in due_s:
                time.sleep(max(0, at_s - time.monotonic()))
                payers = random.sample(range(1, ACCOUNTS), _BATCH)
                with sessions.begin() as db:
                    outbox.add_many(db, [Transfer(str(uuid7()), str(payer), "0", 1) for payer in payers])

        worker, payer = threads.submit(outbox.run, stop), threads.submit(pay)
        lags_s: list[float] = []
        while len(lags_s) < len(due_s) and not worker.done() and not (payer.done() and payer.exception()):
            time.sleep(0.02)
            with sessions() as db:
                shown = int(db.scalar(_COUNT) or 0) // _BATCH
            lags_s += [time.monotonic() - at_s for at_s in due_s[len(lags_s) : shown]]
        stop.set()
        worker.result(), payer.result()
        outbox.close()
    print(f"The lag in seconds: median {statistics.median(lags_s):.2f}, longest {max(lags_s):.2f}")


if __name__ == "__main__":
    main()
