"""Names the accounts and ids that raftpay uses for itself: the audit log, the register of payment files, the markers of
hold owners, and benchmark accounts.

The change feed, SQL and exports all mark internal records by this one definition. A transfer is internal if both of its
accounts are, and a transaction if all its legs are. The currency must match too, so that no choice of ids can hide real
money from a filter.
"""

from typing import Final

# The prefix of the audit log's accounts. No request can name them, because a valid id has no space.
SYSTEM_PREFIX: Final = "raftpay "
# `raftpay pay` records its files and runs in these two accounts (payments/register.py).
FILES_ACCOUNT: Final = "raftpay:files"
RUNS_ACCOUNT: Final = "raftpay:runs"
BENCH_PREFIX: Final = "raftpay:bench:"
# The prefix of deliberately failed transfer ids that record who placed a hold (server/limited_writes.py).
MARK_PREFIX: Final = "raftpay:mark:"
# These are the ISO 4217 codes for "no currency" and for testing.
NO_CURRENCY: Final = "XXX"
TEST_CURRENCY: Final = "XTS"
# Maps each internal currency to the id prefixes of the internal accounts in that currency.
PREFIXES: Final = {NO_CURRENCY: (SYSTEM_PREFIX, FILES_ACCOUNT, RUNS_ACCOUNT), TEST_CURRENCY: (BENCH_PREFIX,)}


def are_internal(currency: str, *account_ids: str) -> bool:
    return currency in PREFIXES and all(one.startswith(PREFIXES[currency]) for one in account_ids)
