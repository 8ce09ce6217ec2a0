"""What happens to the backup of a run, and what its operator does. Drawn from the seed; tests write their own.

The backup of a simulated cluster, and what can be restored from it.

In a run that the first cluster survives, the ledger is restored in the end from what the target had at some moment, as
if all nodes had been lost then. It must hold that
1. it has every entry that a node had reported as backed up, unless the target had lost objects, and none that was never
   committed;
2. each entry gives the results that it gave on the nodes, and the ledger is the one that the log gives;
3. what `raftpay reconcile` lists as missing is what it lacks: nothing else, and nothing less;
4. with a lease, all of that was acknowledged within one lease, unless the target has lost objects.

Called by simulation.py, and by the operators in backup_checks.py, failover.py and backup_checks.py.
"""

import math
import random
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from enum import Enum
from functools import partial
from typing import Final

from raftpay.backup.rebuild import RebuiltLedger, rebuild_ledger
from raftpay.backup.repository import BackupRepository
from raftpay.config import BackupConfig, StandbyConfig
from raftpay.errors import CorruptionError, Rejected
from raftpay.history.archive import Archive
from raftpay.lab.sim.invariants import RaftInvariants
from raftpay.lab.sim.linearizability import ANSWERED, CLOCK_RATE_ERROR_MAX, RequestHistory
from raftpay.lab.sim.node_process import NEXT_COMMAND_VERSION, SimProcess, WatchedMachine
from raftpay.lab.sim.object_store import EVERYONE, Buckets, StoreCondition, StoreRoute
from raftpay.lab.sim.plain_store import PlainStore
from raftpay.lab.sim.runtime import SimScheduler
from raftpay.lab.sim.settings import CLUSTER
from raftpay.lab.sim.sockets import ConnectedLoop, Sockets
from raftpay.ledger import QUERY_LIMIT_MAX, Ledger, TransferQuery
from raftpay.ledger.snapshot.window import WindowSizes
from raftpay.reconcile.comparison import compare_transfers, pages
from raftpay.replica.replica import ReplicaParts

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


# When everything is lost; at the end of the run if that is earlier.
LOST_S: Final = (3.0, 20.0)
# Longer than usual, so that the log is often compacted before it is shipped.
INTERVAL_S: Final = 1.0
TARGET: Final = "s3://sim/backup"
STANDBY_CONFIG: Final = StandbyConfig(TARGET)


@dataclass(frozen=True, slots=True)
class BackupSite:
    """What one cluster's file says about backups, and how its nodes reach them.

    knock: see Outside. on_shipped: called with the last entry that a node has reported as backed up. on_open: called
    when a leader proposes to open a closed ledger, with the time up to which that has everything.
    has_own_clocks: its nodes judge the backup by their own wall clocks, which may be wrong.
    suspend: how its machines are frozen; None if only their processes are.
    """

    route: StoreRoute
    backup: BackupConfig | None = None
    standby: StandbyConfig | None = None
    knock: Callable[[str], bool | None] = lambda _address: None
    on_shipped: Callable[[int], None] = lambda _index: None
    on_open: Callable[[int], None] = lambda _time: None
    has_own_clocks: bool = False
    suspend: SuspendKind | None = None

    @property
    def is_used(self) -> bool:
        return self.backup is not None or self.standby is not None


class SimBackup:
    """The backup of one run. story: None if it has none. way: the first cluster's.

    objects: those in the target. shipped_index: up to which entry nodes have reported them as complete.
    has_lost: the target has lost something that a restore may need.
    """

    def __init__(
        self,
        seed: int,
        scenario: BackupScenario | None,
        schedule: SimScheduler,
        invariants: RaftInvariants,
        sizes: WindowSizes,
    ) -> None:
        self.is_used, self.scenario = scenario is not None, scenario or BackupScenario()
        self._rng = random.Random(f"target {seed}")
        self._schedule, self._invariants, self._sizes = schedule, invariants, sizes
        self._buckets: Buckets = defaultdict(dict)
        self._routes: list[StoreRoute] = []
        self._is_over = False
        self.objects, self.route = self._buckets[TARGET], self.new_route()
        self.config = BackupConfig(TARGET, lease_s=self.scenario.lease_s, interval_s=INTERVAL_S)
        self.shipped_index, self.has_lost = 0, False
        # What the target had when everything was lost, and what must be in that; None for no promise.
        self._left: tuple[dict[str, bytes], int | None] | None = None
        self._deleted: dict[str, bytes] = {}
        self._lost_s = math.inf
        if self.is_used:
            schedule.at(self._rng.uniform(*LOST_S), self._lose_all)

    def site(self) -> BackupSite:
        """That of the first cluster."""
        return BackupSite(
            self.route, self.config if self.is_used else None, on_shipped=self._shipped, suspend=self.scenario.suspend
        )

    def new_route(self) -> StoreRoute:
        """Another cluster's, with weather of its own."""
        rng = random.Random(self._rng.getrandbits(64))
        self._routes.append(
            StoreRoute(
                self._schedule, rng, self._buckets, healthy_weight=0 if self._is_over else self.scenario.healthy_weight
            )
        )
        return self._routes[-1]

    def stop_faults(self) -> None:
        self._is_over = True
        for route in self._routes:
            route.is_sound = True

    def lose(self, kind: str) -> None:
        """The target loses one object of that kind, the newest, or all. Never the name of a successor."""
        names = [name for name in self.objects if name.startswith(kind) and not name.endswith("/heir")]
        if names and not self._is_over:
            lost = names if kind == LEASES else self._rng.choice([[self._rng.choice(names)], names[-1:], names])
            self._invariants.trace.note("the target loses", len(lost), kind)
            self.has_lost = self.has_lost or kind != LEASES
            for name in lost:
                self._deleted[name] = self.objects.pop(name)

    def undelete(self) -> None:
        """The operator gets back what the target has lost, as from a versioned bucket."""
        if self._deleted:
            self._invariants.trace.note("the operator undeletes", len(self._deleted))
        self.objects.update(self._deleted)
        self._deleted.clear()

    def _shipped(self, index: int) -> None:
        self.shipped_index = max(self.shipped_index, index)

    def _lose_all(self) -> None:
        self._lost_s = min(self._lost_s, self._schedule.now_s)
        self._left = self._left or (dict(self.objects), None if self.has_lost else self.shipped_index)

    @contextmanager
    def restored(self) -> Iterator[Ledger | None]:
        """The ledger as it can be restored after the loss of all nodes; None if it cannot, or is not to be."""
        if not self.is_used or self.scenario.ending is not ScenarioEnding.KEPT:
            yield None
            return
        self._lose_all()
        assert self._left is not None
        objects, promised = self._left
        with self.rebuilt(objects) as state:
            if promised and (isinstance(state, str) or state.index < promised):
                found = state if isinstance(state, str) else f"the backup reaches to {state.index}"
                raise self._invariants.trace.violated(
                    "what was backed up can be restored", f"entry {promised} was reported as backed up, but {found}"
                )
            yield None if isinstance(state, str) else state.replica.ledger

    @contextmanager
    def rebuilt(self, objects: dict[str, bytes], *, accepts_gap: bool = True) -> Iterator[RebuiltLedger | str]:
        """The newest ledger in these objects, or why `raftpay restore` fails.

        accepts_gap: if entries are missing, the operator goes without the later ones, as the error tells him he may.
        """
        backups = BackupRepository(
            StoreRoute(self._schedule, random.Random(0), defaultdict(dict, {TARGET: objects})).open_store(TARGET)
        )
        loop = ConnectedLoop(Sockets(self._schedule, random.Random(0)), "", rate=1.0, offset_s=0.0)  # type: ignore[abstract]  # nothing runs on it
        parts = ReplicaParts(
            archive=partial(Archive.open, store=PlainStore()),
            machine=partial(
                WatchedMachine, process=SimProcess("a restore", loop, NEXT_COMMAND_VERSION), invariants=self._invariants
            ),
        )
        with ExitStack() as opened:
            state: RebuiltLedger | str
            try:
                history = backups.history(CLUSTER, is_whole=False)
                if history.cut_off and not accepts_gap:
                    raise Rejected(history.cut_off)
                index = history.reach(next(iter(history.snapshots), None)).index if accepts_gap else history.end
                recipe = history.recipe(index)
                state = opened.enter_context(
                    rebuild_ledger(backups, recipe, None, self._sizes, parts, on_damage=_ignore)
                )
            except (Rejected, CorruptionError) as error:
                state = str(error)
            else:
                self._note(state)
            yield state

    def _note(self, state: RebuiltLedger) -> None:
        if state.index > self._invariants.commit_max:
            raise self._invariants.trace.violated(
                "only what was committed is backed up",
                f"the backup reaches to {state.index}, and {self._invariants.commit_max} is the last committed",
            )
        self._invariants.restored_digests.setdefault(state.index, state.replica.ledger.state_digest())

    def check_lease(self, history: RequestHistory, time: int) -> None:
        """history: of the first cluster. time: the restored or promoted ledger lacks what is later."""
        lease_s, end_s = (
            self.scenario.lease_s,
            self._lost_s if self.scenario.ending is ScenarioEnding.KEPT else math.inf,
        )
        answered = [one for one in history.attempts if one.outcome == ANSWERED and one.answered_s <= end_s]
        lost_s = [one.answered_s for one in answered if one.time > time]
        if lease_s is None or self.has_lost or not lost_s:
            return
        if (span_s := max(lost_s) - min(lost_s)) > lease_s * (1 + CLOCK_RATE_ERROR_MAX):
            raise self._invariants.trace.violated(
                "a lease bounds the loss",
                f"what was acknowledged in {span_s:.1f} s from {min(lost_s):.2f} s on is lost, with a lease of "
                f"{lease_s} s",
            )

    def check_missing(self, whole: Ledger, restored: Ledger) -> None:
        """whole: with everything that was ever committed."""
        query = TransferQuery(limit=QUERY_LIMIT_MAX)
        # The successor of a hold comes back with the request that made it.
        ids = [one.id for records in pages(whole.query_transfers, query) for one in records if not one.is_successor]
        kept = {record.id for records in pages(restored.query_transfers, query) for record in records}
        found = compare_transfers(whole, restored, certain_until=whole.time, now_ns=whole.time)
        reported = [finding.record.id for finding in found if finding.now is None]
        lacking = [id_ for id_ in ids if id_ not in kept]
        if reported != lacking:
            raise self._invariants.trace.violated(
                "what a restore lacks is reported",
                f"of {len(lacking)} transfers that are missing, {len(reported)} are reported; the difference: "
                f"{sorted(set(lacking) ^ set(reported))}",
            )


def _ignore(_damage: str) -> None:
    """The command prints it, and goes on with an older snapshot."""
