"""`python -m tests.failpoints.recoveries`: a restore and a forced recovery, killed at each change of a disk.

Wherever they end, what they read is unchanged, and no node starts with part of the ledger: its directory is empty, it
is refused, or all directories are complete. Then what is left is deleted, as docs/recover/restore.md says, and they
run again.
"""

import argparse
import os
import shutil
import signal
import traceback
from collections import Counter
from collections.abc import Callable
from contextlib import closing
from itertools import count
from pathlib import Path
from tempfile import TemporaryDirectory

import duckdb  # noqa: F401  once, not in each process
from msgspec import structs

import raftpay.backup.rebuild as rebuilding_module
import raftpay.storage.directory as directory_module
from raftpay.backup.repository import BackupRepository
from raftpay.backup.stores.store import FolderStore
from raftpay.backup.upload import AppliedState, take_backup
from raftpay.config import ClusterConfig
from raftpay.errors import DataDirectoryError
from raftpay.failover.quorum_loss import execute_plan, make_plan
from raftpay.failover.restore import restore
from raftpay.replica.replica import Replica, ReplicaOptions
from raftpay.storage.directory import IDENTITY_NAME, LOCK_NAME, DataDirectory
from raftpay.storage.overlay import OverlayDisk
from tests.backup.test_repository import BOOTSTRAP_ID, cluster
from tests.failpoints.steps import Failpoints, WatchedDisk
from tests.replica.test_replay import CLUSTER, LAST, OPTIONS, content, node
from tests.replica.test_replay import SIZES as NODE_SIZES

# The new cluster's first snapshot has table files.
SIZES = structs.replace(NODE_SIZES, group_accounts=2)


class NumberedFailpoints(Failpoints):
    """Each change is a step. every: only one in so many of them, and those that let a directory count."""

    def __init__(self, folder: Path, every: int) -> None:
        super().__init__(folder, is_thorough=True)
        self._numbers, self._every = count(), every

    def named(self, what: str, name: str) -> str | None:
        number = next(self._numbers)
        is_step = number % self._every == 0 or (what == "rename" and name.endswith(IDENTITY_NAME))
        return str(number) if is_step else None

    def is_due(self, step: str) -> bool:
        return step not in self._done


def is_killed(recover: Callable[[], object], steps: Path, every: int) -> bool:
    """Run it in a process that ends at the first step at which none has ended yet."""
    if (pid := os.fork()) == 0:
        try:
            directory_module.RealDisk = rebuilding_module.RealDisk = WatchedDisk
            WatchedDisk.failpoints = NumberedFailpoints(steps, every)
            recover()
            os._exit(0)
        finally:
            traceback.print_exc()
            os._exit(1)
    code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    assert code in (0, -signal.SIGKILL), code
    return code != 0


def starting(config: ClusterConfig, digest: str) -> int:
    """How many nodes would start with a ledger, which must be the right one."""
    found = 0
    for member in config.nodes.values():
        try:
            directory = DataDirectory.open(member.data, cluster_id=CLUSTER, node_name=member.name)
        except DataDirectoryError:
            continue
        with closing(directory):
            found += set(directory.disk.list()) != {IDENTITY_NAME, LOCK_NAME}
    for member in config.nodes.values() if found else ():
        with closing(Replica.open(OverlayDisk(member.data), ReplicaOptions(OPTIONS, sizes=SIZES))) as replica:
            epoch = replica.machine.epoch
            assert (replica.ledger.state_digest(), epoch.number, epoch.is_open) == (digest, 2, False), member.name
    return found


def kill_both(folder: Path, every: int) -> None:
    old, config = folder / "old", cluster(folder)
    plan = make_plan([node(old / "n1")], SIZES)
    (old / "backup").mkdir()
    backups = BackupRepository(FolderStore(old / "backup"))
    take_backup(old / "n1", backups, lambda: AppliedState(BOOTSTRAP_ID, LAST, plan.digest))
    before = content(old)
    recoveries = {
        "restore": lambda: restore(backups, backups.history(CLUSTER).recipe(LAST), config, 0, sizes=SIZES),
        "recover": lambda: execute_plan(plan, config, 0, sizes=SIZES),
    }
    for name, recover in recoveries.items():
        (folder / name).mkdir()
        kills = Counter[int]()
        while is_killed(recover, folder / name, every):
            kills[starting(config, plan.digest)] += 1
            assert content(old) == before
            shutil.rmtree(config.path.parent)
        assert starting(config, plan.digest) == len(config.nodes)
        assert kills.keys() >= {0, 1, 2}, kills
        shutil.rmtree(config.path.parent)
        print(
            f"{name}: killed at {kills.total()} steps, and no node would have started with another ledger", flush=True
        )


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.failpoints.recoveries", description=__doc__)
    parser.add_argument("--every", type=int, default=1, help="kill at one in so many steps (1)")
    with TemporaryDirectory(prefix="raftpay-failpoints-") as folder:
        kill_both(Path(folder), parser.parse_args().every)


if __name__ == "__main__":
    main()
