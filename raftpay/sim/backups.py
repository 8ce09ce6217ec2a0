"""Continuous backup in the simulator: the place of the backups with its faults, and what is restored from there.

In some runs the shipped code backs up the simulated nodes. At some moment everything is lost: all nodes, with their
disks. The run goes on, so that it is known what had been committed by then, and at its end the books are restored from
what the place had at that moment. It must hold that
1. they have every entry that a node had reported as backed up, and none that was never committed;
2. each entry gives the results that it gave on the nodes, and the books are those that the log gives;
3. what `raftpay reconcile` lists as missing is what they lack: nothing else, and nothing less.

standby.py lets another cluster follow the backups, and take over. Called by run.py and node.py.
"""

import random
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from enum import Enum
from functools import partial
from typing import Final

from raftpay.archive.archive import Archive
from raftpay.archive.plain_store import PlainStore
from raftpay.config import BackupConfig, StandbyConfig
from raftpay.errors import Rejected, StorageError
from raftpay.ledger import QUERY_LIMIT_MAX, Ledger, TransferQuery
from raftpay.ledger.window import WindowSizes
from raftpay.recovery.backups import Backups
from raftpay.recovery.comparing import compare_transfers, pages
from raftpay.recovery.outside import Outside
from raftpay.recovery.rebuilding import Rebuilt, rebuilt
from raftpay.recovery.store import Store
from raftpay.replica.replica import ReplicaParts
from raftpay.sim.invariants import Invariants
from raftpay.sim.life import NEXT_COMMAND_VERSION, Life, WatchedMachine
from raftpay.sim.loop import Schedule
from raftpay.sim.settings import CLUSTER, EPOCH_NS
from raftpay.sim.sockets import ConnectedLoop, Sockets
from raftpay.sim.threads import Host, SimSteps

# Of the runs; of those, with a standby; and of those, with a loss.
SHARE: Final = 0.2
FOLLOWED: Final = 0.5
PROMOTED: Final = 0.5
# When everything is lost; at the end of the run if that is earlier.
LOST_S: Final = (3.0, 20.0)
# How long the place stays as it is.
WEATHER_S: Final = (0.2, 3.0)
QUICK_S: Final = (0.001, 0.03)
SLOW_S: Final = (0.2, 2.0)
# How fair the weather is. All the steps of a succession must find their way through it.
FAIR: Final = 2
FAIR_TO_STANDBYS: Final = 8
# Longer than a standby waits anyway.
LEASE_S: Final = 6.0
# A request that its sender has given up may still take effect within this time.
LATE_S: Final = 3.0
# Longer than usual, so that the log is often compacted before it is shipped.
INTERVAL_S: Final = 1.0
PLACE: Final = "file:///sim"
FOLLOWS: Final = StandbyConfig(PLACE)


class Weather(Enum):
    """How the place of the backups answers."""

    WELL = "in time"
    SLOW = "late"
    REFUSING = "with an error"
    AWAY = "not at all, until the caller gives up"
    LOSING_ANSWERS = "not at all, but does what it was asked, sooner or later"


class SimStore:
    """The place of the backups, as one cluster reaches it. objects: by name, the same for all clusters.

    fair: the more, the rarer are faults. is_sound: no more faults. is_cut: this cluster does not reach it.
    """

    def __init__(
        self, schedule: Schedule, rng: random.Random, objects: dict[str, bytes] | None = None, *, fair: int = 2
    ) -> None:
        self._schedule, self._rng = schedule, rng
        self.objects = {} if objects is None else objects
        self._weathers = [Weather.WELL] * fair + [*Weather]
        self.is_sound = self.is_cut = False
        self._weather, self._until_s = Weather.WELL, 0.0

    @property
    def weather(self) -> Weather:
        if self._schedule.now_s >= self._until_s:
            self._until_s = self._schedule.now_s + self._rng.uniform(*WEATHER_S)
            self._weather = self._rng.choice(self._weathers)
        if self.is_cut:
            return Weather.AWAY
        return Weather.WELL if self.is_sound else self._weather

    def lasts_s(self) -> float:
        """The duration of a request."""
        return self._rng.uniform(*(QUICK_S if self.weather in (Weather.WELL, Weather.REFUSING) else SLOW_S))

    def outside(self, host: Host) -> Outside:
        """What a node's life needs to reach it."""
        return Outside(
            open_store=self._open, threads=lambda _loop: SimSteps(host, self.lasts_s), clock_ns=self._clock_ns
        )

    def _clock_ns(self) -> int:
        return EPOCH_NS + int(self._schedule.moment_s * 1e9)

    def _open(self, _url: str) -> Store:
        self.check()
        return self

    def check(self) -> None:
        if (weather := self.weather) not in (Weather.WELL, Weather.SLOW):
            raise StorageError(f"the place of the backups answers {weather.value}")

    def put_new(self, name: str, data: bytes) -> bool:
        if self.weather is Weather.LOSING_ANSWERS:
            self._schedule.after(
                self._rng.choice([0.0, LATE_S]) * self._rng.random(), self.objects.setdefault, name, data
            )
        self.check()
        is_new = name not in self.objects
        self.objects.setdefault(name, data)
        return is_new

    def get(self, name: str) -> bytes | None:
        self.check()
        return self.objects.get(name)

    def has(self, name: str) -> bool:
        self.check()
        return name in self.objects

    def list(self, folder: str, *, after: str = "", limit: int | None = None) -> dict[str, int]:
        self.check()
        found = {
            name[len(folder) + 1 :]: len(data) for name, data in self.objects.items() if name.startswith(f"{folder}/")
        }
        return {name: found[name] for name in sorted(name for name in found if name > after)[:limit]}

    def identity(self) -> str:
        return ""

    def remove(self, name: str) -> None:
        self.check()
        self.objects.pop(name, None)


@dataclass(frozen=True, slots=True)
class Site:
    """What one cluster's file says about backups, and how its nodes reach them.

    on_shipped: called with the last entry that a node has reported as backed up. on_open: called when a leader proposes
    to open closed books, with the time up to which they have everything.
    """

    way: SimStore
    backup: BackupConfig | None = None
    standby: StandbyConfig | None = None
    on_shipped: Callable[[int], None] = lambda _index: None
    on_open: Callable[[int], None] = lambda _time: None

    @property
    def is_used(self) -> bool:
        return self.backup is not None or self.standby is not None


class Vault:
    """The backups of one run. shipped_index: up to which entry nodes have reported them as complete.

    way, standbys_way: the place of the backups, for the cluster that makes them and for the one that follows them.
    is_followed: a standby takes over, so not everything is lost. accepts_loss: it is promoted, not switched to.
    lease_s: of the leaders of the first cluster.
    """

    def __init__(self, seed: int, schedule: Schedule, invariants: Invariants, sizes: WindowSizes) -> None:
        rng, followed = random.Random(f"backup {seed}"), random.Random(f"followed {seed}")
        self.is_used = rng.random() < SHARE
        self.is_followed = self.is_used and followed.random() < FOLLOWED
        self._schedule, self._invariants, self._sizes = schedule, invariants, sizes
        self.way = SimStore(schedule, rng, fair=FAIR_TO_STANDBYS if self.is_followed else FAIR)
        self.standbys_way = SimStore(schedule, followed, self.way.objects, fair=FAIR_TO_STANDBYS)
        self.accepts_loss = followed.random() < PROMOTED
        self.lease_s = LEASE_S if self.is_followed and (self.accepts_loss or followed.random() < 0.5) else None
        self.shipped_index = 0
        # What the place had when everything was lost, and what was reported as backed up by then.
        self._left: tuple[dict[str, bytes], int] | None = None
        if self.is_used:
            schedule.at(rng.uniform(*LOST_S), self._lose)

    def site(self) -> Site:
        """That of the first cluster."""
        backup = BackupConfig(PLACE, lease_s=self.lease_s, interval_s=INTERVAL_S)
        return Site(self.way, backup if self.is_used else None, on_shipped=self._shipped)

    def _shipped(self, index: int) -> None:
        self.shipped_index = max(self.shipped_index, index)

    def lacks(self, index: int) -> list[str]:
        """What is wrong if not everything up to that entry is backed up."""
        is_late = self.is_used and self.shipped_index < index
        return [f"the backup: entry {index} is missing, it has {self.shipped_index}"] if is_late else []

    def _lose(self) -> None:
        self._left = dict(self.way.objects), self.shipped_index

    def stop_faults(self) -> None:
        for way in (self.way, self.standbys_way):
            way.is_sound = True

    @contextmanager
    def restored(self) -> Iterator[Ledger | None]:
        """The books as they can be restored after the loss; None if nothing was backed up."""
        if not self.is_used or self.is_followed:
            yield None
            return
        if self._left is None:
            self._lose()
        assert self._left is not None
        with self.rebuilt(*self._left) as books:
            yield None if books is None else books.replica.ledger

    @contextmanager
    def rebuilt(self, objects: dict[str, bytes], shipped_index: int) -> Iterator[Rebuilt | None]:
        """The newest books in these objects; None if there are none. shipped_index: reported as backed up."""
        store = SimStore(self._schedule, random.Random(0), objects)
        store.is_sound = True
        backups, trace = Backups(store), self._invariants.trace
        try:
            history = backups.history(CLUSTER)
        except Rejected as error:
            if shipped_index:
                raise trace.violated("what was backed up can be restored", str(error)) from error
            yield None
            return
        recipe = history.recipe(history.end)
        if not shipped_index <= recipe.index <= self._invariants.commit_max:
            raise trace.violated(
                "what was backed up can be restored",
                f"entry {shipped_index} was reported as backed up, and {self._invariants.commit_max} is the last "
                f"committed; the backup reaches to {recipe.index}",
            )
        loop = ConnectedLoop(Sockets(self._schedule, random.Random(0)), "", rate=1.0, offset_s=0.0)  # type: ignore[abstract]  # nothing runs on it
        parts = ReplicaParts(
            archive=partial(Archive.open, store=PlainStore()),
            machine=partial(
                WatchedMachine, life=Life("a restore", loop, NEXT_COMMAND_VERSION), invariants=self._invariants
            ),
        )
        with rebuilt(backups, recipe, None, self._sizes, parts) as books:
            self._invariants.restored_digests.setdefault(recipe.index, books.replica.ledger.state_digest())
            yield books

    def check_missing(self, whole: Ledger, restored: Ledger) -> None:
        """whole: with everything that was ever committed."""
        query = TransferQuery(limit=QUERY_LIMIT_MAX)
        ids = [record.id for records in pages(whole.query_transfers, query) for record in records]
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
