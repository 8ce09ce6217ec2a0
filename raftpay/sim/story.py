"""What happens to the backup of a run, and what its operator does. Drawn from the seed; tests write their own."""

import random
from dataclasses import dataclass
from enum import Enum
from typing import Final

from raftpay.sim.target import EVERYONE, StoreCondition

# Of the runs.
BACKUP_SHARE: Final = 0.2
# Longer than a standby waits anyway.
LEASE_S: Final = 6.0
# How fair the weather is. All the steps of a succession, and every renewal of a lease, must find their way through it.
HEALTHY_WEIGHT: Final = 6
HEALTHIER_WEIGHT: Final = 24
SHIPPER: Final = "the node that ships"
# How the names of each kind of object begin.
BLOCKS, STATES, SNAPSHOTS, HISTORY, LEASES = "log-", "states/", "snapshots-", "history/", "end-"
_CUTS: Final = (
    StoreCondition.AWAY,
    StoreCondition.GATEWAY,
    StoreCondition.NO_BUCKET,
    StoreCondition.WELCOME_PAGE,
    StoreCondition.CONFLICTS,
)


class ScenarioEnding(Enum):
    """Which cluster has the ledger at the end."""

    KEPT = "the first"
    SWITCH = "a standby, after a switch"
    PROMOTION = "a standby, after a promotion"
    RESTORE = "a restored cluster"


class TrialKind(Enum):
    """A test restore, with production's cluster file."""

    COPY = "with --copy"
    CARELESS = "without --copy, until the operator heeds the advice"


class QuietPeriod(Enum):
    """A long silence of the first cluster, on which an armed standby must not act."""

    OUTAGE = "the target fails both clusters"
    PAUSE = "the first cluster is stopped for maintenance"
    FULL = "the target has room for small objects only"


class SuspendKind(Enum):
    """A way to freeze a machine that stops its monotonic clock."""

    SLEEP = "the boot clock and the wall clock keep counting"
    VM_PAUSE = "only the wall clock shows afterwards how long it took"


@dataclass(frozen=True, slots=True, kw_only=True)
class BackupScenario:
    """fair: see Way; 0 for no bad weather. cut: how the target answers those who are cut off from it.

    losses: when the target loses objects, and of which kind. shipper_cuts: from when, and for how long, the node that
        ships is cut off.
    outage: who is cut off once all other faults are over: SHIPPER, EVERYONE or "". restarts: nodes restart meanwhile.
    is_stopped: before a promotion or restore the first cluster is stopped, and later comes back. Otherwise it runs on,
        cut off, which is safe only with a lease. noticed_s: until the operator acts on that.
    is_wrong: the standby begins with a wrong ledger. is_armed: it promotes itself. lull: comes before that.
    suspend: every pause of a node is of this kind. A first cluster that is cut off but not stopped is suspended too.
    """

    ending: ScenarioEnding = ScenarioEnding.KEPT
    lease_s: float | None = None
    healthy_weight: int = 0
    cut: StoreCondition = StoreCondition.AWAY
    losses: tuple[tuple[float, str], ...] = ()
    shipper_cuts: tuple[tuple[float, float], ...] = ()
    outage: str = ""
    restarts: bool = False
    trial: TrialKind | None = None
    is_stopped: bool = False
    noticed_s: float = 0.0
    is_wrong: bool = False
    is_armed: bool = False
    quiet_period: QuietPeriod | None = None
    suspend: SuspendKind | None = None

    @property
    def has_standby(self) -> bool:
        return self.ending in (ScenarioEnding.SWITCH, ScenarioEnding.PROMOTION)

    @property
    def accepts_loss(self) -> bool:
        return self.ending in (ScenarioEnding.PROMOTION, ScenarioEnding.RESTORE)


def draw_scenario(seed: int) -> BackupScenario | None:
    """None for a run without a backup."""
    rng = random.Random(f"backup {seed}")
    if rng.random() >= BACKUP_SHARE:
        return None
    (ending,) = rng.choices([*ScenarioEnding], weights=[9, 4, 5, 2])
    is_kept = ending is ScenarioEnding.KEPT
    lease_s = LEASE_S if rng.random() < (0.4 if is_kept else 0.7) else None
    # A successor learns of the lease from its object or from the states, so one of them must stay.
    kinds = [BLOCKS, STATES, SNAPSHOTS, HISTORY, LEASES] if is_kept else [LEASES, LEASES, BLOCKS]
    return BackupScenario(
        ending=ending,
        lease_s=lease_s,
        healthy_weight=HEALTHY_WEIGHT if is_kept and lease_s is None else HEALTHIER_WEIGHT,
        cut=rng.choice(_CUTS),
        losses=tuple((rng.uniform(2.0, 12.0), rng.choice(kinds)) for _ in range(rng.choice([0, 0, 1, 3]))),
        shipper_cuts=tuple((rng.uniform(1.0, 10.0), rng.uniform(1.0, 8.0)) for _ in range(rng.choice([0, 0, 1, 2]))),
        outage=rng.choice(["", "", "", SHIPPER, EVERYONE]) if is_kept else "",
        restarts=rng.random() < 0.5,
        trial=rng.choice([None, None, *TrialKind]) if is_kept else None,
        is_stopped=lease_s is None or rng.random() < 0.3,
        noticed_s=rng.choice([1.0, 1.0, 2 * LEASE_S]) * rng.random(),
        is_wrong=rng.random() < 0.15 and ending is not ScenarioEnding.RESTORE,
        is_armed=rng.random() < 0.6 and ending is ScenarioEnding.PROMOTION and lease_s is not None,
        quiet_period=rng.choice([None, None, QuietPeriod.FULL, QuietPeriod.OUTAGE, QuietPeriod.PAUSE]),
        suspend=rng.choice([None, None, None, *SuspendKind]),
    )
