"""Removals: what a cluster and its successor do, so that there is one live ledger, and a lease bounds the loss."""

from collections.abc import Awaitable, Callable
from math import inf
from typing import Final

from raftpay.lease_clock import LeaseClock
from raftpay.recovery.backups import Backups
from raftpay.recovery.live.following import Following
from raftpay.recovery.live.inheriting import Inheriting, lease_of
from raftpay.recovery.live.promoting import Promoting
from raftpay.recovery.live.shipping import Shipping
from raftpay.recovery.live.succession import Fence
from raftpay.recovery.stores.bucket import ReplyError
from raftpay.replica.epochs import Epoch
from raftpay.sim.story import LEASE_S, LEASES, Ending, Lull, Story, Suspend
from raftpay.sim.target import Weather
from tests.sim.remedies.mutations import Around, Instead, ReadAs, Returns, Skipped
from tests.sim.remedies.removal import Removal

_TWO: Final = "never two ledgers that acknowledge"
_LEASE_NEEDS_NO_BACKUP: Final = ReadAs(Shipping, "acknowledged_s", lambda _shipping: inf, within=Fence._lease_end_s)


def prove_first_look_only(
    look: Callable[..., Awaitable[None]], fence: Fence, started_s: float, *, needs_proof: bool
) -> Awaitable[None]:
    return look(fence, started_s, needs_proof=fence._looked_s == -inf)


def fresh_without_lease(fence: Fence) -> float:
    return fence._looked_s if fence._lease_s else inf


REMOVALS: Final = (
    Removal(
        "standby-compares",
        "standby",
        "a standby does not compare its ledger with that of the cluster that it follows",
        (Skipped(Following._compare),),
        faults=("none",),
        story=Story(ending=Ending.SWITCH, is_wrong=True),
        violation="liveness",
    ),
    Removal(
        "standby-without-books",
        "standby",
        "a standby's node with an empty disk takes its ledger for an open one, and never follows",
        (ReadAs(Epoch, "origin", lambda _epoch: Epoch(), within=Following._has_taken_over),),
        faults=("wipe", "transfer"),
        story=Story(ending=Ending.SWITCH),
        first=2,
    ),
    Removal(
        "heir-waits-for-the-lease",
        "standby",
        "a promoted standby opens although the lease of the other cluster has not ended",
        (Returns(lease_of, 0.0, within=Following._claim),),
        faults=("none",),
        story=Story(ending=Ending.PROMOTION, lease_s=LEASE_S),
        violation=_TWO,
    ),
    Removal(
        "lease-counts-a-vm-pause",
        "standby",
        "a lease does not run out while its machine is paused",
        (Instead(LeaseClock.now_s, lambda self: self._boot_ns() / 1e9),),
        faults=("none",),
        story=Story(ending=Ending.PROMOTION, lease_s=LEASE_S, suspend=Suspend.VM_PAUSE),
        violation=_TWO,
    ),
    Removal(
        "room-for-a-block",
        "standby",
        "an armed standby believes that a target works if it takes a small object",
        (Skipped(Promoting._check_room),),
        faults=("none",),
        story=Story(ending=Ending.PROMOTION, lease_s=LEASE_S, is_armed=True, lull=Lull.FULL),
        violation="no needless promotion",
    ),
    Removal(
        "states-name-the-lease",
        "standby",
        "a successor knows of a lease only by its object, which the target has lost",
        (Returns(Backups.newest_states, (), within=lease_of),),
        faults=("none",),
        story=Story(ending=Ending.PROMOTION, lease_s=LEASE_S, losses=((3.1, LEASES),)),
        violation=_TWO,
    ),
    Removal(
        "restored-waits-for-the-lease",
        "restore",
        "a restored cluster opens although the lease of the other one has not ended",
        (Returns(lease_of, 0.0, within=Inheriting._claim),),
        faults=("none",),
        story=Story(ending=Ending.RESTORE, lease_s=40.0),
        violation=_TWO,
    ),
    Removal(
        "404-proves-nothing",
        "standby",
        "any 404 shows that there is no successor, and that alone renews the lease",
        (
            Instead(ReplyError.is_no_such_key, lambda error: error.status == 404),
            Around(Fence._look, prove_first_look_only),
            _LEASE_NEEDS_NO_BACKUP,
        ),
        faults=("none",),
        story=Story(ending=Ending.PROMOTION, lease_s=LEASE_S, cut=Weather.GATEWAY),
        violation=_TWO,
    ),
    Removal(
        "lease-needs-the-backup",
        "standby",
        "a lease is renewed although nothing can be shipped",
        (_LEASE_NEEDS_NO_BACKUP,),
        faults=("none",),
        story=Story(ending=Ending.PROMOTION, lease_s=LEASE_S, cut=Weather.CONFLICTS, noticed_s=1.5 * LEASE_S),
        violation="a lease bounds the loss",
    ),
    Removal(
        "look-before-acknowledging",
        "standby",
        "a cluster without a lease that comes back acknowledges before it has seen the target",
        (
            ReadAs(Shipping, "is_confirmed", lambda _shipping: True, within=Fence.may_acknowledge),
            ReadAs(Fence, "_looked_s", fresh_without_lease, within=Fence._is_look_recent),
        ),
        faults=("none",),
        story=Story(ending=Ending.PROMOTION, is_stopped=True),
        violation=_TWO,
    ),
)
