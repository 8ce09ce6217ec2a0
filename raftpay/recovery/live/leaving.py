"""Takes back a lease in a target that the cluster file no longer names.

This cluster would not see a successor there, and an armed standby would take its silence for a disaster: both would
take payments. So the node writes `lease-0` there, which holds any standby back, and tries until that target answers.
"""

from functools import partial
from typing import Final

from raftpay.errors import StorageError
from raftpay.recovery.heirs import Succession
from raftpay.recovery.live.lanes import Lane
from raftpay.recovery.outside import REAL
from raftpay.recovery.timelines import STATES
from raftpay.replica.replica import Replica
from raftpay.storage.background import pause
from raftpay.storage.leased_targets import NAME, forget_leased

# Well within the shortest silence.
_INTERVAL_S: Final = 5.0


def leave(replica: Replica, cluster_id: str, url: str) -> Lane:
    """Returns the lane that does it, to be stopped with the node."""
    lane, is_done = Lane(replica, REAL.threads), False

    def withdraw() -> None:
        store = REAL.open_store(url)
        if not store.list(STATES, limit=1):
            raise StorageError(f"{url} has no backup. Is it mounted?")
        succession = Succession(store, cluster_id, replica.raft.founding_id)
        if succession.leases_s():
            succession.watch(0.0)

    async def one_round() -> None:
        nonlocal is_done
        if not is_done:
            await lane.run(withdraw)
            is_done = True
            forget_leased(replica.disk, url)

    what = f"cannot withdraw the lease from an earlier target. If it is gone for good, remove {NAME} from the data"
    lane.begin(lane.repeat(what, one_round, partial(pause, _INTERVAL_S)))
    return lane
