"""Removals: what keeps the backup restorable, the status true, and production safe from a test restore."""

from typing import Final

from raftpay.operations import ShippingInfo
from raftpay.recovery.live.inheriting import Inheriting
from raftpay.recovery.live.keeping import Keeping
from raftpay.recovery.live.shipping import Shipping, _Mark
from raftpay.recovery.live.target import Target
from raftpay.recovery.stores.bucket import BucketStore, ReplyError
from raftpay.replica.epochs import Epoch
from raftpay.sim.story import LEASE_S, SHIPPER, STATES, Story, Trial
from raftpay.sim.target import EVERYONE, Weather
from tests.sim.remedies.mutations import ReadAs, Returns, Skipped
from tests.sim.remedies.removal import Removal


def take_409_for_412(error: ReplyError) -> int:
    return 412 if error.status == 409 else error.status


REMOVALS: Final = (
    Removal(
        "backup-is-checked",
        "backup",
        "the node that ships never looks whether the target still has what it was given",
        (Skipped(Keeping._check),),
        faults=("none",),
        story=Story(losses=((5.0, STATES),) * 3),
        violation="the backup is repaired",
    ),
    Removal(
        "409-is-not-stored",
        "backup",
        "an object counts as stored after a 409",
        (ReadAs(ReplyError, "status", take_409_for_412, within=BucketStore.put_new),),
        faults=("none",),
        story=Story(outage=EVERYONE, cut=Weather.CONFLICTS),
        violation="a healthy status is true",
    ),
    Removal(
        "another-node-ships",
        "backup",
        "nobody stands in for a node that cannot reach the target",
        (ReadAs(Shipping, "_is_standing_in", lambda _shipping: False),),
        faults=("none",),
        story=Story(outage=SHIPPER, cut=Weather.GATEWAY),
        violation="a node that cannot ship is replaced",
    ),
    Removal(
        "restart-proves-nothing",
        "backup",
        "a node that has just started reports the backup as fresh",
        (ReadAs(ShippingInfo, "has_caught_up", lambda _info: True),),
        faults=("none",),
        story=Story(outage=EVERYONE, restarts=True),
        violation="a healthy status is true",
    ),
    Removal(
        "snapshot-proves-nothing",
        "backup",
        "a node that has just started calls the backup complete because that has its snapshot",
        (ReadAs(_Mark, "is_current", lambda _mark: True),),
        faults=("none",),
        story=Story(lease_s=LEASE_S, outage=EVERYONE, cut=Weather.CONFLICTS, restarts=True),
        violation="a healthy status is true",
    ),
    Removal(
        "copy-leaves-the-target-alone",
        "restore",
        "a copy backs up to the target in its cluster file",
        (ReadAs(Epoch, "is_copy", lambda _epoch: False, within=Target.is_used),),
        faults=("none",),
        story=Story(trial=Trial.COPY),
        violation="a test restore leaves production alone",
    ),
    Removal(
        "silence-is-not-enough",
        "restore",
        "a restored cluster opens as soon as the other one's backup has paused",
        (Returns(Inheriting._knock, ""),),
        faults=("none",),
        story=Story(trial=Trial.CARELESS, outage=EVERYONE),
        violation="a test restore leaves production alone",
    ),
)
