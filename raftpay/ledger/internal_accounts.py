"""What raftpay keeps in the ledger for itself: the record of acts, the register of paid files, marks, and benchmarks.

Events, SQL and exports mark it by this one definition. A transfer is internal if both of its accounts are, and a
transaction if all its legs are. The currency counts too, so no choice of ids hides real money from a filter.
"""

from typing import Final

# No request can name these accounts (acts.py), because an id may not have a space.
SYSTEM_PREFIX: Final = "raftpay "
# The register of `raftpay pay` (payments/register.py).
FILES_ACCOUNT: Final = "raftpay:files"
RUNS_ACCOUNT: Final = "raftpay:runs"
BENCH_PREFIX: Final = "raftpay:bench:"
# Failed ids that say who placed a hold (server/limited_writes.py).
MARK_PREFIX: Final = "raftpay:mark:"
# ISO 4217 for "no currency", and for tests.
NO_CURRENCY: Final = "XXX"
TEST_CURRENCY: Final = "XTS"
# How the ids of internal accounts begin, by their currency.
PREFIXES: Final = {NO_CURRENCY: (SYSTEM_PREFIX, FILES_ACCOUNT, RUNS_ACCOUNT), TEST_CURRENCY: (BENCH_PREFIX,)}


def are_internal(currency: str, *account_ids: str) -> bool:
    return currency in PREFIXES and all(one.startswith(PREFIXES[currency]) for one in account_ids)
