"""`raftpay drill faults`: strikes a local cluster of real processes under load, again and again, and judges it.

Something breaks for a while, is mended, and the payers must get on. At the end every node must have what they were
told.
"""

import contextlib
import os
import random
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from raftpay.config import render_local
from raftpay.drills import clocks, network
from raftpay.drills.judge import finding, ledger_size, verify_ledger
from raftpay.drills.payers import Payers
from raftpay.drills.picture.timeline import TimeSpan, gap_around
from raftpay.drills.recovering import nodes_of
from raftpay.drills.report import DrillLog, InjectedFault, payments
from raftpay.drills.strikes import CLOCKS_VARIABLE, DISK_KINDS, ISOLATED_KINDS, LocalFaultInjector
from raftpay.local.cluster import CONFIG_NAME, LocalCluster
from raftpay.local.ports import free_pairs

# The load that must get through between two faults.
_PAID_BETWEEN: Final = 200
_DISK_MB: Final = 512
# Small segments, so that on a full disk the journal soon wants another one; and snapshots, so that all strikes together
# do not fill it for good, and a node without data fetches one. The books grow from strike to strike.
_SETTINGS: Final = (
    "[journal]\nsegment_bytes = 1048576\nreserve_bytes = 1048576\n"
    "[snapshot]\nlog_bytes_max = 8388608\ntail_bytes = 1048576\n"
)


@dataclass(frozen=True, slots=True)
class FaultsOptions:
    """minutes: each kind strikes at least once, however short the time. seed: of the choices."""

    kinds: Sequence[str]
    minutes: float
    nodes: int
    seed: int


def drill_faults(options: FaultsOptions, folder: Path, drill_log: DrillLog, say: Callable[[str], None]) -> None:
    """Run the drill on a new cluster in this folder. For kinds that need it, the process has its own network."""
    rng, end_at = random.Random(options.seed), time.monotonic() + options.minutes * 60
    hosts = _write_config(folder, options)
    (folder / "clocks").mkdir()
    environment = {
        # The nodes load clocks/sitecustomize.py before anything else.
        "PYTHONPATH": os.pathsep.join([*clocks.__path__, *filter(None, [os.environ.get("PYTHONPATH")])]),
        CLOCKS_VARIABLE: str(folder / "clocks"),
    }
    cluster = LocalCluster(folder, is_new=True, environment=environment)
    with _disks(folder, list(hosts) if {*DISK_KINDS} & {*options.kinds} else []), cluster:
        cluster.wait_ready()
        drill_log.cluster_id = cluster.config.cluster_id
        with Payers(cluster.addresses) as payers:
            drill_log.acks = payers.acks
            strikes = LocalFaultInjector(cluster, payers, rng, hosts=hosts, clocks=folder / "clocks")
            left = list[str]()
            payers.wait_for_more(_PAID_BETWEEN)
            while left or not drill_log.strikes or time.monotonic() < end_at:
                left = left or rng.sample(options.kinds, len(options.kinds))
                kind = left.pop()
                began_at = time.monotonic()
                victim = strikes.strike(kind)
                # Once all are well, payments go on.
                payers.wait_for_more(_PAID_BETWEEN)
                lasted = TimeSpan(began_at, time.monotonic())
                silence = gap_around(payers.acks, lasted)
                drill_log.strikes.append(
                    InjectedFault(kind, victim, lasted, 0.0 if silence is None else silence.length_s)
                )
                say(f"{kind:<9}{victim:<15} longest time without a payment {drill_log.strikes[-1].silence_s:5.2f} s")
            payers.finish()
            for name in cluster.names:
                cluster.wait_answer(name)
            say(f"{payers.sent:,} payments answered; looking for each of them on every node")
            verdict = verify_ledger(nodes_of(cluster), payers)
            drill_log.findings += verdict.findings
            if "all-full" in options.kinds:
                said = "also without the leader, and after a restart"
                drill_log.findings.append(finding("full disks left the ledger readable", strikes.unread, said))
            drill_log.lost = payments(payers, verdict.missing)
            drill_log.ledger = ledger_size(cluster.addresses[0])
        cluster.kill_all()


def _write_config(folder: Path, options: FaultsOptions) -> dict[str, str]:
    """A cluster file as these faults need it; returns the peer host of each node."""
    has_network = not {*options.kinds}.isdisjoint(ISOLATED_KINDS)
    ports = free_pairs(options.nodes)
    text = render_local(cluster_id="drill", ports=ports)
    hosts: dict[str, str] = {}
    for number, (peer_port, _) in enumerate(ports, start=1):
        hosts[f"n{number}"] = host = f"127.0.0.1{number if has_network else ''}"
        text = text.replace(f'peer = "127.0.0.1:{peer_port}"', f'peer = "{host}:{peer_port}"')
        # Within what may be a file system of its own, so that it can be deleted.
        text = text.replace(f'data = "n{number}"', f'data = "n{number}/data"')
        (folder / f"n{number}").mkdir()
    (folder / CONFIG_NAME).write_text(text + _SETTINGS)
    return hosts


@contextlib.contextmanager
def _disks(folder: Path, names: Sequence[str]) -> Iterator[None]:
    """A small file system for each of these nodes, gone at the end."""
    with contextlib.ExitStack() as mounted:
        for name in names:
            network.mount_small_disk(folder / name, size_mb=_DISK_MB)
            mounted.callback(network.unmount, folder / name)
        yield
