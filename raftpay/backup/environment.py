"""Everything outside the node that shipping, fencing and following use. The simulator passes its own."""

import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from raftpay.backup.stores.store import ObjectStore, open_store
from raftpay.lease_clock import LeaseClock, system_lease_clock
from raftpay.storage.background import StepRunnerFactory, StepThread
from raftpay.wire.sockets import connect

_KNOCK_TIMEOUT_S: Final = 2.0


def _knock(address: str) -> bool | None:
    try:
        connect(address, timeout_s=_KNOCK_TIMEOUT_S).close()
    except ConnectionRefusedError:
        return False
    except OSError:
        return None
    return True


@dataclass(frozen=True, slots=True, kw_only=True)
class BackupEnvironment:
    """open_store: by URL; raises ConfigError. threads: creates one that waits for a store. clock_ns: the wall clock.

    knock: whether something listens at "host:port"; False only if the host says that nothing does, None for silence.
    lease_clock: creates a clock that keeps counting while the machine is suspended.
    """

    open_store: Callable[[str], ObjectStore] = open_store
    threads: StepRunnerFactory = StepThread
    clock_ns: Callable[[], int] = time.time_ns
    knock: Callable[[str], bool | None] = _knock
    lease_clock: Callable[[], LeaseClock] = system_lease_clock


REAL_ENVIRONMENT: Final = BackupEnvironment()
