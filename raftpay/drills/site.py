"""`raftpay drill site`: five nodes stand in three zones, and the leader's zone is lost with all its disks.

No zone has a majority, so every acknowledged payment is on a disk in another zone. That is the one setup that loses
nothing with a site: a backup and a standby are always a little behind.
"""

import contextlib
import secrets
import shutil
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final

from raftpay.config import render_local
from raftpay.drills.machines import NewMachines
from raftpay.drills.node import survive
from raftpay.drills.payers import Payers
from raftpay.drills.recovering import RECOVERY_TIMEOUT_S
from raftpay.drills.report import DrillLog
from raftpay.local.cluster import CONFIG_NAME, LocalCluster
from raftpay.local.ports import free_pairs

ZONES: Final = {"n1": "east", "n2": "east", "n3": "west", "n4": "west", "n5": "north"}
_LOST_ZONE: Final = "east"


def drill_site(folder: Path, drill_log: DrillLog, say: Callable[[str], None]) -> None:
    """Run the drill on a new cluster in this folder."""
    _write_config(folder)
    names = [name for name, zone in ZONES.items() if zone == _LOST_ZONE]
    with LocalCluster(folder, is_new=True) as cluster, Payers(cluster.addresses) as payers:
        drill_log.cluster_id, drill_log.nodes = cluster.config.cluster_id, len(ZONES)
        cluster.wait_ready()
        payers.wait_for_more(drill_log.step)
        cluster.wait(lambda: cluster.leader() in names or None, RECOVERY_TIMEOUT_S, f"no node of {_LOST_ZONE} leads")
        drill_log.disaster = f"zone {_LOST_ZONE} ({', '.join(names)}), the leader's, is lost"
        survive(NewMachines(cluster), names, _lost(cluster, names), payers, drill_log, say=say)
        cluster.kill_all()


def _write_config(folder: Path) -> None:
    text = render_local(cluster_id=f"drill-{secrets.token_hex(4)}", ports=free_pairs(len(ZONES)))
    text = text.replace("[cluster]\n", f'[cluster]\nleader_zone = "{_LOST_ZONE}"\n')
    for name, zone in ZONES.items():
        text = text.replace(f"[nodes.{name}]\n", f'[nodes.{name}]\nzone = "{zone}"\n')
    (folder / CONFIG_NAME).write_text(text)


@contextlib.contextmanager
def _lost(cluster: LocalCluster, names: list[str]) -> Iterator[float]:
    """Like `Machines.lost`. The nodes fall silent: unlike a killed process, a lost site closes no connection, so
    everybody has to wait for a timeout.
    """
    lost_at = time.monotonic()
    for name in names:
        cluster.pause(name)
    yield lost_at
    for name in names:
        cluster.kill(name)
        shutil.rmtree(cluster.config.node(name).data)
    for name in names:
        cluster.start_node(name)
