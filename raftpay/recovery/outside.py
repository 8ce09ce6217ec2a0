"""Everything outside the node that shipping, fencing and following use. The simulator passes its own."""

import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from raftpay.recovery.store import Store, open_store
from raftpay.storage.background import StepRunnerOf, StepThread


@dataclass(frozen=True, slots=True, kw_only=True)
class Outside:
    """open_store: by URL; raises ConfigError. threads: creates one that waits for a store. clock_ns: the wall clock."""

    open_store: Callable[[str], Store] = open_store
    threads: StepRunnerOf = StepThread
    clock_ns: Callable[[], int] = time.time_ns


REAL: Final = Outside()
