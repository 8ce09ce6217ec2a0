"""Removals: what a cluster and its successor do, so that there is one live ledger, and a lease bounds the loss."""

from typing import Final

from raftpay.sim.story import LEASE_S, LEASES, Ending, Story
from raftpay.sim.target import Weather
from tests.sim.remedies.edits import Edit
from tests.sim.remedies.removal import Removal

_TWO: Final = "never two ledgers that acknowledge"
_LEASE_NEEDS_NO_BACKUP: Final = Edit("min(self._looked_s, self._shipping.acknowledged_s)", "self._looked_s")

REMOVALS: Final = (
    Removal(
        "standby-compares",
        "standby",
        "a standby does not compare its ledger with that of the cluster that it follows",
        (
            Edit(
                "if wrong := [index for index, digest in samples if own.get(index, digest) != digest]:",
                "if wrong := []:",
            ),
        ),
        faults=("none",),
        story=Story(ending=Ending.SWITCH, is_wrong=True),
        violation="liveness",
    ),
    Removal(
        "standby-without-books",
        "standby",
        "a standby's node with an empty disk takes its ledger for an open one, and never follows",
        (Edit("epoch.is_open and epoch.origin is not None", "epoch.is_open"),),
        faults=("wipe", "transfer"),
        story=Story(ending=Ending.SWITCH),
    ),
    Removal(
        "heir-waits-for-the-lease",
        "standby",
        "a promoted standby opens although the lease of the other cluster has not ended",
        (Edit("lease_s + _CLOSING_S_MAX", "_CLOSING_S_MAX"),),
        faults=("none",),
        story=Story(ending=Ending.PROMOTION, lease_s=LEASE_S),
        violation=_TWO,
    ),
    Removal(
        "states-name-the-lease",
        "standby",
        "a successor knows of a lease only by its object, which the target has lost",
        (Edit(", *(state.lease_s for state in states)", ""),),
        faults=("none",),
        story=Story(ending=Ending.PROMOTION, lease_s=LEASE_S, losses=((3.1, LEASES),)),
        violation=_TWO,
    ),
    Removal(
        "restored-waits-for-the-lease",
        "restore",
        "a restored cluster opens although the lease of the other one has not ended",
        (Edit("self._claimed_s + lease_s - self._now_s()", "0"),),
        faults=("none",),
        story=Story(ending=Ending.RESTORE, lease_s=40.0),
        violation=_TWO,
    ),
    Removal(
        "404-proves-nothing",
        "standby",
        "any 404 shows that there is no successor, and that alone renews the lease",
        (
            Edit('(self.status, self.code) == (HTTPStatus.NOT_FOUND, "NoSuchKey")', "self.status == 404"),
            Edit("needs_proof=is_new or bool(self._lease_s) or", "needs_proof="),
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
            Edit("if self._is_over or not self._shipping.is_confirmed:", "if self._is_over:"),
            Edit("now_s < self._looked_s + _FRESH_S or", "True or"),
        ),
        faults=("none",),
        story=Story(ending=Ending.PROMOTION, is_stopped=True),
        violation=_TWO,
    ),
)
