"""What a mutant is: one safeguard of the engine, and the mutations that take it out. Pure: nothing is run from here."""

from dataclasses import dataclass

from raftpay_lab.sim.scenarios.backup_scenario import BackupScenario
from tests.campaigns.mutations.operators import Mutation


@dataclass(frozen=True, slots=True)
class Mutant:
    """name: as given to the command. defects: what comes back without it, by the ids of docs/internals/raft.md, the
    section of the Raft paper ("5.4.2"), or "simulator" if the simulator found the defect. taken_out: what the engine
    does then. nodes: the smallest cluster in which it can matter. scenario_test: a test, as file::name, that
    stages what random faults rarely bring about. It is run in place of seeds, and must fail without the safeguard.
    faults: the kinds to run with, all of them if none is named. first: the seed to begin with, where few runs can show
    it. story: what happens to the backup in each run. violation: the check that then fails within a few seeds.
    """

    name: str
    defects: str
    taken_out: str
    mutations: tuple[Mutation, ...]
    nodes: int = 3
    scenario_test: str = ""
    faults: tuple[str, ...] = ()
    first: int = 0
    scenario: BackupScenario | None = None
    violation: str = ""


@dataclass(frozen=True, slots=True)
class UndetectableMutant:
    """A safeguard that faults in the simulator cannot show the lack of. reason: why. held_by: file::test."""

    defects: str
    safeguard: str
    reason: str
    held_by: tuple[str, ...]
