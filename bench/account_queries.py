"""Measures the queries whose cost can grow with accounts and holds: `python -m bench.account_queries [--accounts N]`.

The ledger runs in this process. Each account has a 36-character id, a reference and three pairs of metadata. Each query
runs twice, because the first may build an index. A step is work on the event loop, and a job is work in its thread.
"""

import argparse
import time
from collections.abc import Callable, Iterator
from functools import partial

from raftpay.ledger import (
    BATCH_EVENTS_MAX,
    Account,
    AccountsQuery,
    BalancesQuery,
    Command,
    CreateAccounts,
    CreateTransfers,
    HoldsQuery,
    Ledger,
    Transfer,
    TransferFlag,
)
from raftpay.ledger.slices import DiskJob, Slices
from raftpay.protocol import BalancesRequest
from raftpay.server.queries.query_replies import sum_part


def account_id(number: int) -> str:
    return f"users:{number * 0x9E3779B97F4A7C15 % 16**25:025x}:main"


def account(number: int) -> Account:
    pairs = {"user": f"{number:032x}", "tier": "basic", "country": ("DE", "FR", "NL")[number % 3]}
    return Account(account_id(number), "EUR", reference=f"CUST-{number:010d}", metadata=pairs)


def hold(number: int) -> Transfer:
    return Transfer(f"hold-{number}", account_id(number + 1), account_id(0), 1, flags=int(TransferFlag.PENDING))


def filled(accounts: int, holds: int) -> Ledger:
    ledger = Ledger()
    for first in range(0, accounts, BATCH_EVENTS_MAX):
        numbers = range(first, min(accounts, first + BATCH_EVENTS_MAX))
        ledger.apply(Command(ledger.time + 1, [CreateAccounts(list(map(account, numbers)))]))
    for first in range(0, holds, BATCH_EVENTS_MAX):
        numbers = range(first, min(holds, first + BATCH_EVENTS_MAX))
        ledger.apply(Command(ledger.time + 1, [CreateTransfers(list(map(hold, numbers)))]))
    return ledger


def listed(ledger: Ledger, **filters: object) -> Slices[None]:
    page = yield from ledger.queries.list_accounts(AccountsQuery(**filters))  # type: ignore[arg-type]  # its fields
    while page.cursor and not page.items:
        page = yield from ledger.queries.list_accounts(AccountsQuery(**filters, cursor=page.cursor))  # type: ignore[arg-type]  # its fields
        yield
    assert page.items


def summed(ledger: Ledger, prefix: str) -> Slices[None]:
    request = BalancesRequest(BalancesQuery(prefix))
    while progress := (yield from sum_part(ledger, 0, request))["progress"]:
        request = BalancesRequest(request.query, progress=progress)  # type: ignore[arg-type]  # a SumProgress


def cost(steps: Iterator[object]) -> str:
    began_s, step_s, job_s, is_over = time.process_time(), 0.0, 0.0, False
    while not is_over:
        at_s = time.process_time()
        is_over = (step := next(steps, steps)) is steps
        step_s = max(step_s, time.process_time() - at_s)
        if isinstance(step, DiskJob):
            at_s = time.process_time()
            list(step.steps)
            job_s = max(job_s, time.process_time() - at_s)
    return f"{1e3 * (time.process_time() - began_s):8.1f} ms (step {1e3 * step_s:4.1f}, job {1e3 * job_s:4.1f})"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--accounts", type=int, default=1_000_000)
    count = parser.parse_args().accounts
    ledger, one = filled(count, count // 10), account_id(count - 10_000).removesuffix("main")
    queries: dict[str, Callable[[], Iterator[object]]] = {
        "search by reference": partial(listed, ledger, reference=account(count - 1).reference),
        "search by a common pair": partial(listed, ledger, metadata={"country": "FR"}),
        "list by a rare prefix": partial(listed, ledger, prefix=one),
        "sum by a rare prefix": partial(summed, ledger, one),
        "sum by a common prefix": partial(summed, ledger, "users:"),
        "trial balance": ledger.queries.trial_balance,
        "holds of one account": partial(ledger.queries.open_holds, HoldsQuery(account_id(7))),
    }
    print(f"{count:,} accounts, {count // 10:,} open holds; CPU time, with the longest step and job")
    for name, query in queries.items():
        print(f"{name:24} first {cost(query())}, then {cost(query())}")
    print(f"the search index has {ledger.queries._lister.index.size_bytes / count:.1f} bytes for each account")


if __name__ == "__main__":
    main()
