"""Removals: what keeps the backup restorable, the status true, and production safe from a test restore."""

from typing import Final

from raftpay.sim.story import LEASE_S, SHIPPER, STATES, Story, Trial
from raftpay.sim.target import EVERYONE, Weather
from tests.sim.remedies.edits import Edit
from tests.sim.remedies.removal import Removal

REMOVALS: Final = (
    Removal(
        "backup-is-checked",
        "backup",
        "the node that ships never looks whether the target still has what it was given",
        (Edit("await self._check()", "pass", "Keeping._round"),),
        faults=("none",),
        story=Story(losses=((5.0, STATES),) * 3),
        violation="the backup is repaired",
    ),
    Removal(
        "409-is-not-stored",
        "backup",
        "an object counts as stored after a 409",
        (Edit("if error.status == HTTPStatus.PRECONDITION_FAILED:", "if error.status in (409, 412):"),),
        faults=("none",),
        story=Story(outage=EVERYONE, cut=Weather.CONFLICTS),
        violation="a healthy status is true",
    ),
    Removal(
        "another-node-ships",
        "backup",
        "nobody stands in for a node that cannot reach the target",
        (Edit("self._is_standing_in = True", "pass", "_do_part"),),
        faults=("none",),
        story=Story(outage=SHIPPER, cut=Weather.GATEWAY),
        violation="a node that cannot ship is replaced",
    ),
    Removal(
        "restart-proves-nothing",
        "backup",
        "a node that has just started reports the backup as fresh",
        (Edit("info.has_caught_up and", ""),),
        faults=("none",),
        story=Story(outage=EVERYONE, restarts=True),
        violation="a healthy status is true",
    ),
    Removal(
        "snapshot-proves-nothing",
        "backup",
        "a node that has just started calls the backup complete because that has its snapshot",
        (Edit("self._has_caught_up or mark.is_current", "True"),),
        faults=("none",),
        story=Story(lease_s=LEASE_S, outage=EVERYONE, cut=Weather.CONFLICTS, restarts=True),
        violation="a healthy status is true",
    ),
    Removal(
        "copy-leaves-the-target-alone",
        "restore",
        "a copy backs up to the target in its cluster file",
        (Edit("and not epoch.is_copy", "", "Target.is_used"),),
        faults=("none",),
        story=Story(trial=Trial.COPY),
        violation="a test restore leaves production alone",
    ),
    Removal(
        "silence-is-not-enough",
        "restore",
        "a restored cluster opens as soon as the other one's backup has paused",
        (Edit("await self._lane.run(partial(self._knock, found, own))", '""'),),
        faults=("none",),
        story=Story(trial=Trial.CARELESS, outage=EVERYONE),
        violation="a test restore leaves production alone",
    ),
)
