"""Worker processes, as of gunicorn or Celery, that each make one blocking call at a time to raftpay or to PostgreSQL.

Their parent takes an order from each line of JSON, and answers it. It also runs with the code of other releases, so it
uses only public names, and nothing from bench/.
"""

import contextlib
import gc
import itertools
import json
import multiprocessing
import os
import random
import sys
import time
from collections.abc import Callable
from functools import partial
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Final

import psycopg

from raftpay import AccountQuery, Client, Transfer, new_id
from raftpay.config import load

WORKERS: Final = 64
QUANTILES: Final = (0.5, 0.99, 0.999, 1.0)
# Each kind of request is made this often first. psycopg prepares a statement at its sixth use, a raftpay client finds
# the leader with its first write, and a forked worker copies the pages that it touches.
WARM_UP_CALLS: Final = 30
_COLUMNS: Final = "id, debit_account, credit_account, amount, currency, reference, transaction_id, time"
_LAST_20: Final = f"""(SELECT {_COLUMNS} FROM transfers WHERE debit_account = %(account)s ORDER BY time DESC LIMIT 20)
    UNION ALL (SELECT {_COLUMNS} FROM transfers WHERE credit_account = %(account)s ORDER BY time DESC LIMIT 20)
    ORDER BY time DESC LIMIT 20"""

# Makes a request about two different accounts, and returns whether it has succeeded.
Ask = Callable[[int, int], object]


def connect_raftpay(config_path: Path) -> dict[str, Ask]:
    config = load(config_path)
    token = os.environ["BENCH_TOKEN"]
    client = Client(config.client_addresses, deadline_s=120, certificate=config.certificate, token=token)
    return {
        "transfer": lambda debit, credit: client.create_transfer(Transfer(new_id(), f"w:{debit}", f"w:{credit}", 1)),
        "balance": lambda account, _: client.lookup_accounts([f"w:{account}"])[0],
        "last_20": lambda account, _: read_last_20(client, f"w:{account}"),
    }


def read_last_20(client: Client, account: str) -> bool:
    """A page may end early, so follow its cursor."""
    missing, cursor = 20, ""
    while True:
        page = client.account_transfers(AccountQuery(account, limit=missing, newest_first=True, cursor=cursor))
        missing, cursor = missing - len(page.items), page.cursor
        if not missing or not cursor:
            return True


def connect_postgres() -> dict[str, Ask]:
    run = psycopg.connect(autocommit=True, client_encoding="UTF8").cursor().execute
    transfer = "SELECT transfer(%s, %s, %s, 1)"
    return {
        "transfer": lambda debit, credit: run(transfer, (new_id(), debit, credit)).fetchone() == ("created",),
        "balance": lambda account, _: run("SELECT * FROM accounts WHERE id = %s", (account,)).fetchone(),
        "last_20": lambda account, _: run(_LAST_20, {"account": account}).fetchall() is not None,
    }


def ask_at_random(ask: Ask, accounts: int) -> None:
    debit = int(random.random() * accounts)
    credit = (debit + 1 + int(random.random() * (accounts - 1))) % accounts
    answer = ask(debit, credit)
    assert answer, answer


def repeat(call: Callable[[], None], begin_s: float, end_s: float) -> list[float]:
    """Call without a pause until `end_s`, and return the waits of the calls that ended from `begin_s` on."""
    waits = []
    while (sent_s := time.time()) < end_s:
        call()
        if begin_s <= (now_s := time.time()) < end_s:
            waits.append(now_s - sent_s)
    return waits


def keep_schedule(call: Callable[[], None], schedule: list[float]) -> list[float]:
    """Call at the given times. Each wait counts from when its call was due, so that no pause is hidden."""
    waits = []
    for due_s in schedule:
        time.sleep(max(0, due_s - time.time()))
        call()
        waits.append(time.time() - due_s)
    return waits


def work(connect: Callable[[], dict[str, Ask]], accounts: int, pipe: Connection, inherited: list[Connection]) -> None:
    # With the parent's ends closed here, a worker notices when its parent is killed.
    for end in inherited:
        end.close()
    calls = {name: partial(ask_at_random, ask, accounts) for name, ask in connect().items()}
    for _ in range(WARM_UP_CALLS):
        # Pages warm up in their own turn, because they open connections to the followers.
        calls["transfer"]()
        calls["balance"]()
    pipe.send(None)
    with contextlib.suppress(EOFError, BrokenPipeError):
        while True:
            request, run = pipe.recv()
            pipe.send(run(calls[request]))


def turn(
    pipes: list[Connection], *, request: str, callers: int, begin_s: float, end_s: float, rate: int
) -> list[float]:
    """Return the count of requests, the seconds for it, and the QUANTILES of their waits.

    With a `rate`, that many requests a second arrive at random, and the workers take them in turn.
    """
    gaps_s = (random.expovariate(rate) for _ in range(int(rate * (end_s - begin_s))))
    schedule = list(itertools.accumulate(gaps_s, initial=begin_s))
    for number, pipe in enumerate(pipes[:callers]):
        if rate:
            pipe.send((request, partial(keep_schedule, schedule=schedule[number::callers])))
        else:
            pipe.send((request, partial(repeat, begin_s=begin_s, end_s=end_s)))
    waits = sorted(wait for pipe in pipes[:callers] for wait in pipe.recv())
    return [len(waits), end_s - begin_s, *(waits[int((len(waits) - 1) * share)] if waits else 0 for share in QUANTILES)]


def main(accounts: int, config_path: str = "") -> None:
    """Without raftpay's cluster file, the workers connect to the PostgreSQL that the PG… variables name."""
    connect = partial(connect_raftpay, Path(config_path)) if config_path else connect_postgres
    forking = multiprocessing.get_context("fork")
    gc.freeze()
    pipes: list[Connection] = []
    for _ in range(WORKERS):
        own_end, workers_end = forking.Pipe()
        pipes.append(own_end)
        with workers_end:
            forking.Process(target=work, args=(connect, accounts, workers_end, pipes), daemon=True).start()
        own_end.recv()
    print("null", flush=True)
    for line in sys.stdin:
        print(json.dumps(turn(pipes, **json.loads(line))), flush=True)


if __name__ == "__main__":
    main(int(sys.argv[1]), *sys.argv[2:])
