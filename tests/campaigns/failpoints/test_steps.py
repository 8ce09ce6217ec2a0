"""Real processes: SIGKILL at every step of snapshot, compaction, sealing, install and backup, and of the start behind
it.
"""

import importlib
import sys
from operator import attrgetter
from pathlib import Path
from types import ModuleType

from tests.campaigns.failpoints.cluster import FailpointCluster
from tests.campaigns.failpoints.rounds import check_at_the_end, rounds
from tests.campaigns.failpoints.steps import OPERATIONS

# What each operation is sure to do. The steps come from the disk itself; this only says that they came.
KNOWN = {
    "snapshot": "create write fsync rename remove",
    "tables": "create write fsync rename",
    "sweeping": "fsync remove",
    "compaction": "write fsync",
    "discard": "remove",
    "sealing": "create write fsync rename",
    "merging": "create write fsync rename remove",
    "fetch": "create write",
    "install": "fsync rename remove",
    "taking in": "create write fsync rename",
    "summaries": "create write fsync rename",
    "filling": "create write fsync rename",
    "finishing": "remove fsync",
    "reset": "create allocate write fsync rename",
    "start": "write fsync remove",
    "shipping": "create write fsync remove",
}
STARTS_ENDED_MAX = 8


def test_the_functions_that_stand_for_operations_are_there() -> None:
    importlib.import_module("raftpay.server.node")  # and with it all that touches a data directory or a backup
    modules = [module for name, module in sys.modules.items() if name.startswith("raftpay.")]

    assert [name for name in OPERATIONS if not any(is_in(module, name) for module in modules)] == []


def is_in(module: ModuleType, name: str) -> bool:
    try:
        attrgetter(name)(module)
    except AttributeError:
        return False
    return True


def test_a_node_killed_at_each_step_loses_nothing_and_starts_clean(full_drill, tmp_path: Path) -> None:
    expected = {(operation, what) for operation, known in KNOWN.items() for what in known.split()}
    with FailpointCluster(tmp_path) as cluster:
        # Whether a step comes in one pass depends on timing.
        for _ in range(3):
            for _ in rounds(cluster, ends_max=STARTS_ENDED_MAX):
                continue
            done = cluster.victim.steps_done()
            came = {(operation, change.split()[0]) for operation, change in (step.split(": ") for step in done)}
            if expected <= came:
                break
        check_at_the_end(cluster)

        done = cluster.victim.steps_done()

    assert len(done) == len(set(done)), "it does not know what it has ended at"
    assert expected <= {(operation, change.split()[0]) for operation, change in (step.split(": ") for step in done)}
