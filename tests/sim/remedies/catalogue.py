"""All removals, and the remedies that no fault of the simulator shows the lack of."""

from typing import Final

from tests.sim.remedies import backups, clients, disk, leadership, members, replication, scrubbing, snapshots, standbys
from tests.sim.remedies.out_of_reach import UNDETECTABLE
from tests.sim.remedies.removal import Mutant

__all__ = ["MUTANTS", "UNDETECTABLE"]

MUTANTS: Final[tuple[Mutant, ...]] = (
    *replication.MUTANTS,
    *leadership.MUTANTS,
    *members.MUTANTS,
    *snapshots.MUTANTS,
    *disk.MUTANTS,
    *scrubbing.MUTANTS,
    *clients.MUTANTS,
    *backups.MUTANTS,
    *standbys.MUTANTS,
)
