"""Removals: what a standby and the cluster that it follows do, so that one of them has all payments."""

from typing import Final

from tests.sim.remedies.edits import Edit
from tests.sim.remedies.removal import Removal

REMOVALS: Final = (
    Removal(
        "standby-compares",
        "standby",
        "a standby does not compare its books with those of the cluster that it follows",
        (
            Edit(
                "if wrong := [index for index, digest in samples if own.get(index, digest) != digest]:",
                "if wrong := []:",
            ),
        ),
        first=21,
    ),
    Removal(
        "standby-without-books",
        "standby",
        "a standby's node with an empty disk takes its books for open ones, and never follows",
        (Edit("epoch.is_open and epoch.origin is not None", "epoch.is_open"),),
        first=155,
    ),
    Removal(
        "heir-waits-for-the-lease",
        "standby",
        "a standby that accepts a loss opens although the lease of the other cluster's leader has not ended",
        (Edit("self._lease_s + _CLOSING_S_MAX", "_CLOSING_S_MAX"),),
        first=305,
    ),
)
