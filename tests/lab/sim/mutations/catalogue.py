"""All removals, and the remedies that no fault of the simulator shows the lack of."""

from typing import Final

from tests.lab.sim.mutations import backups, clients, disk, leadership, members, replication, scrub, snapshots, standbys
from tests.lab.sim.mutations.mutant import Mutant
from tests.lab.sim.mutations.undetectable import UNDETECTABLE

__all__ = ["MUTANTS", "UNDETECTABLE"]

MUTANTS: Final[tuple[Mutant, ...]] = (
    *replication.MUTANTS,
    *leadership.MUTANTS,
    *members.MUTANTS,
    *snapshots.MUTANTS,
    *disk.MUTANTS,
    *scrub.MUTANTS,
    *clients.MUTANTS,
    *backups.MUTANTS,
    *standbys.MUTANTS,
)
