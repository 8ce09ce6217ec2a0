"""Takes back a lease in a target that the cluster file no longer names.

This cluster would not see a successor there, and an armed standby would take its silence for a disaster: both would
take payments. So the node writes `lease-0` there, which holds any standby back, and tries until that target answers.
"""

from functools import partial
from typing import Final

from raftpay.errors import StorageError
from raftpay.recovery.heirs import SuccessorRecord
from raftpay.recovery.live.lanes import StoreWorker
from raftpay.recovery.outside import REAL_ENVIRONMENT
from raftpay.recovery.timelines import STATES
from raftpay.replica.replica import Replica
from raftpay.storage.background import pause
from raftpay.storage.leased_targets import _LEASED_TARGETS_NAME, forget_leased_target

# Well within the shortest silence.
_WITHDRAW_INTERVAL_S: Final = 5.0


def withdraw_lease(replica: Replica, cluster_id: str, url: str) -> StoreWorker:
    """Returns the lane that does it, to be stopped with the node."""
    worker, is_done = StoreWorker(replica, REAL_ENVIRONMENT.threads), False

    def withdraw() -> None:
        store = REAL_ENVIRONMENT.open_store(url)
        if not store.list(STATES, limit=1):
            raise StorageError(f"{url} has no backup. Is it mounted?")
        succession = SuccessorRecord(store, cluster_id, replica.raft.bootstrap_id)
        if succession.leases_s():
            succession.watch(0.0)

    async def one_round() -> None:
        nonlocal is_done
        if not is_done:
            await worker.run(withdraw)
            is_done = True
            forget_leased_target(replica.disk, url)

    what = f"cannot withdraw the lease from an earlier target. If it is gone for good, remove {_LEASED_TARGETS_NAME} from the data"
    worker.begin(worker.repeat(what, one_round, partial(pause, _WITHDRAW_INTERVAL_S)))
    return worker
