"""What differs between runs besides the faults: configuration values drawn from the seed. Called by simulation.py.

Sizes are small, so that a run rolls over, compacts, seals, reads back from disk and fills up.
"""

import random
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Final, Self

from msgspec import structs

from raftpay.config import (
    BackupConfig,
    ClusterConfig,
    CommitConfig,
    HistoryConfig,
    LimitsConfig,
    NodeConfig,
    ScrubConfig,
    StandbyConfig,
)
from raftpay.ledger.snapshot.window import WindowSizes
from raftpay.raft.state_machine import SnapshotOptions
from raftpay.replica.replica import ReplicaOptions
from raftpay.storage.journal import JournalOptions

CLUSTER: Final = "sim"
# The wall clocks start in 2026.
EPOCH_NS: Final = 1_780_000_000 * 10**9
LIMITS: Final = LimitsConfig(request_timeout_s=1.0, queue_requests_max=256, queue_bytes_max=1 << 20)
JOURNAL_OPTIONS: Final = JournalOptions(
    segment_bytes=8 * 1024, first_segment_bytes=2 * 1024, reserve_bytes=16 * 1024, cluster_id=CLUSTER
)
# So that a log has many files, one of which has only just been started whatever else happens.
SHORT_SEGMENTS: Final = replace(JOURNAL_OPTIONS, segment_bytes=2 * 1024, first_segment_bytes=1024)
# So that every run takes several, and a node that was down for a second needs one.
SNAPSHOT_OPTIONS: Final = SnapshotOptions(
    log_bytes_max=4 * 1024, tail_bytes=1024, chunk_bytes=1500, rate_bytes_s=1 << 20, pin_log_bytes_max=64 * 1024
)
LONG_TAIL_BYTES: Final = 1 << 20
# A run seals several segments, or none.
SEALED: Final = WindowSizes(block_entries=16, segment_entries=64)
UNSEALED: Final = WindowSizes(block_entries=512, segment_entries=1 << 16)
# One page, and the filters of two segments.
TINY_CACHE: Final = HistoryConfig(cache_bytes_max=4096 + 256)
# Former limits of rows, pending transfers, cursors and the id index.
OLD_LIMITS: Final = (2**31, 2**32, 10**10)


def client_address(name: str) -> str:
    """Where clients find a node: n1, n2 …"""
    return f"127.0.0.1:{7200 + int(name[1:])}"


def peer_address(name: str) -> str:
    """Only ever knocked at: the simulated network connects nodes by name."""
    return f"{name}:71"


def cluster_config(
    names: Iterable[str], commit: CommitConfig, backup: BackupConfig | None, standby: StandbyConfig | None
) -> ClusterConfig:
    """The part of the cluster file that `Node` uses. Settings has the options for everything else."""
    return ClusterConfig(
        path=Path("/sim/cluster.toml"),
        cluster_id=CLUSTER,
        nodes={name: NodeConfig(name, peer_address(name), client_address(name), Path("/sim", name)) for name in names},
        limits=LIMITS,
        commit=commit,
        backup=backup,
        standby=standby,
    )


@dataclass(frozen=True, slots=True)
class SimSettings:
    """The settings of one run. heartbeat_s: as configured, or slower, with fewer events between two elections.

    replica: the entries that followers lack are mostly in memory, or mostly read from disk; in some runs more followers
        need a snapshot, because no log is kept for them; history is sealed or not, and in half of the runs its numbers
        start just below former limits; disks are scrubbed or not. commit: with one command in flight, an isolated
        leader leaves one entry that conflicts with the next leader's, with more it leaves many.
    """

    heartbeat_s: float
    replica: ReplicaOptions
    commit: CommitConfig

    @classmethod
    def draw(cls, rng: random.Random, scrub: ScrubConfig, *, first_number: int) -> Self:
        few = replace(SNAPSHOT_OPTIONS, log_bytes_max=2 * 1024, tail_bytes=0)
        heartbeat_s = rng.choice([0.05, 0.08, 0.095])
        journal = rng.choice([JOURNAL_OPTIONS, SHORT_SEGMENTS])
        journal = replace(journal, cache_bytes=rng.choice([4 * 1024, 4 * 1024, 256]))
        snapshots = rng.choice([SNAPSHOT_OPTIONS, SNAPSHOT_OPTIONS, few])
        commit = CommitConfig(command_events_max=64, commands_in_flight_max=rng.choice([1, 1, 4, 16, 16]))
        sizes = structs.replace(rng.choice([SEALED, UNSEALED, UNSEALED]), first_number=first_number)
        return cls(heartbeat_s, ReplicaOptions(journal, snapshots, scrub, sizes, TINY_CACHE), commit)

    def with_long_log(self) -> Self:
        """Nothing leaves the log before it is backed up, however long that takes, unless a node loses its disk."""
        snapshots = replace(self.replica.snapshots, tail_bytes=LONG_TAIL_BYTES)
        return replace(self, replica=replace(self.replica, snapshots=snapshots))


@dataclass(frozen=True, slots=True)
class SpareLayout:
    """spares: the last of the founders, or none. zones: by name, also of a node that may be added later."""

    spares: tuple[str, ...] = ()
    replace_after_s: float = 600.0
    zones: dict[str, str] = field(default_factory=dict)


def first_number(seed: int) -> int:
    """The number of a run's first row. Drawn separately, so that other draws stay the same."""
    dice = random.Random(f"first number {seed}")
    return dice.choice((0, dice.choice(OLD_LIMITS) - dice.randrange(400)))
