"""What an accountant does after the end of a month. Each list is compared with the wallet's own sums."""

import time
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Final

import numpy as np

from bench.cluster import processes_s
from bench.history.bystanders import measure_beside, measure_calm
from bench.history.page_cache import leave_page_cache
from bench.history.site import LONG_AGO, MONTH_END, Site, say
from bench.history.wallet import CUSTOMERS, FEES, Numbers, customer_id
from raftpay import AccountQuery, BalancesQuery, Client

# A list for long ago reads the disk for each account, so it has only the customers whose ids begin like this.
_FIRST_CUSTOMERS: Final = customer_id(0)[:-5]
_FIRST_CUSTOMERS_COUNT: Final = 10**5
_STATEMENT_ROWS_MAX: Final = 100_000


@contextmanager
def _costed(site: Site, what: str, count: int, unit: str = "accounts") -> Iterator[None]:
    for volume in site.volumes:
        leave_page_cache(volume.folder)
    began_s, nodes_before_s, own_before_s = time.monotonic(), processes_s(site.pids), time.process_time()
    reads_before = site.reads
    yield
    say(
        f"{what}: {time.monotonic() - began_s:.1f} s; CPU {processes_s(site.pids) - nodes_before_s:.1f} s of the nodes "
        f"and {time.process_time() - own_before_s:.1f} s of the client; "
        f"{(site.reads - reads_before) * 1000 / count:.1f} reads for 1,000 {unit}"
    )


def check_list(site: Site, client: Client, what: str, query: BalancesQuery, expected: Numbers) -> None:
    with _costed(site, what, len(expected)):
        pages = [
            np.array([(line.debits_pending, line.debits_posted, line.credits_posted) for line in page])
            for page in client.iter_balance_pages(query)
        ]
    assert np.array_equal(np.concatenate(pages), expected), f"{what} differs from the wallet's own sums"


def check_today(site: Site, client: Client) -> None:
    check_list(site, client, "today's list", BalancesQuery(CUSTOMERS, 2), site.wallet.balances(site.wallet.count))


def _check_past(site: Site, client: Client, name: str, prefix: str, count: int) -> None:
    moment = site.progress.moments[name]
    expected = site.wallet.balances(moment.payments)[:count]
    check_list(site, client, f"the list for {name}", BalancesQuery(prefix, 2, at=moment.time_ns), expected)


def _read_statement(site: Site, client: Client) -> None:
    start, end = site.progress.moments[LONG_AGO], site.progress.moments[MONTH_END]
    left = min(_STATEMENT_ROWS_MAX, end.payments - start.payments)
    cursor = ""
    with _costed(site, "the fee account's statement", left, "rows"):
        while left > 0:
            page = client.account_transfers(AccountQuery(FEES, start.time_ns, end.time_ns, limit=8190, cursor=cursor))
            left -= len(page.items)
            cursor = page.cursor


def measure_reports(site: Site) -> None:
    """Nothing is paid meanwhile, so all reads and all CPU are those of the report."""
    with site.running(is_slow=True), site.client() as client:
        site.settle()
        check_today(site, client)
        _check_past(site, client, MONTH_END, CUSTOMERS, site.wallet.customers)
        _check_past(site, client, LONG_AGO, _FIRST_CUSTOMERS, _FIRST_CUSTOMERS_COUNT)
        with _costed(site, "the trial balance", site.wallet.customers):
            client.trial_balance()
        _read_statement(site, client)


def _close_month(site: Site) -> None:
    progress = site.progress
    assert progress.last_day is not None
    assert progress.back_dated_end is not None
    paid = progress.moments[MONTH_END].payments
    expected = site.wallet.balances(paid, back_dated=range(paid, progress.back_dated_end))
    with site.client() as client:
        with _costed(site, "`period close`", site.wallet.customers):
            client.close_period(progress.last_day, confirm=progress.last_day, mid_month=True)
        client.trial_balance()
        query = BalancesQuery(CUSTOMERS, 2, value_date=progress.last_day)
        check_list(site, client, "the list by value date, with the payments beside it", query, expected)
        _read_statement(site, client)


def measure_closing(site: Site) -> None:
    site.progress.back_dated_end = site.progress.back_dated_end or site.wallet.count
    with site.running(is_slow=True):
        site.settle()
        calm = measure_calm(site)
        busy = measure_beside(site, partial(_close_month, site))
    say(f"during a month end (goal: p99 at most 3 times):{busy.against(calm)}")
