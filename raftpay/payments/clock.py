"""The clock by which a file is checked while no node answers. Nothing is paid by it."""

import time

from raftpay.operations import LedgerClock


def machine_clock() -> LedgerClock:
    """Return this machine's time and zone, as the best guess at the ledger's."""
    return LedgerClock(time.time_ns(), time.localtime().tm_gmtoff // 60)
