"""No step of a node, a standby or a restore costs more because the backup is old."""

import asyncio
import tracemalloc
from bisect import bisect_right
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from raftpay.config import BackupConfig, StandbyConfig
from raftpay.core.replica.epochs import Epoch
from raftpay.core.storage.journal import Entry
from raftpay.errors import OutcomeUnknown, StorageError
from raftpay.recovery.backup.catalog import UNKNOWN_LINK, BackupLog
from raftpay.recovery.backup.environment import REAL_ENVIRONMENT
from raftpay.recovery.backup.log_shipper import LogShipper
from raftpay.recovery.backup.repository import BackupRepository, SavedState, SnapshotObject
from raftpay.recovery.backup.stores.store import FolderStore
from raftpay.recovery.backup.target import BackupTarget
from raftpay.recovery.failover import standby
from raftpay.recovery.failover.standby import StandbyFollower
from raftpay.recovery.failover.takeover import Takeover

CLUSTER, FOUNDING_ID = "pay-1", 7
# Entries after the newest snapshot, and between two states.
RECENT, PER_STATE = 100, 1200


class LongStore(FolderStore):
    """A folder, and before what it has a log of so many blocks and its states, which are only names.

    requests: as S3 counts them.
    """

    def __init__(self, root: Path, count: int, *, is_chained: bool) -> None:
        super().__init__(root)
        self._count, self.requests, self.fails = count, 0, False
        log = BackupLog(self, CLUSTER, FOUNDING_ID)
        self._old = {
            f"log-{CLUSTER}-{FOUNDING_ID}" + ".2" * is_chained: (
                count,
                lambda at: (
                    log.prefix(at + 1, at + 1, 0, before=UNKNOWN_LINK, after=UNKNOWN_LINK).partition("/")[2]
                    if is_chained
                    else f"{at + 1:020d}-{at + 1:020d}-{0:020d}-"
                ),
            ),
            "states": (count // PER_STATE, lambda at: state(count - (at + 1) * PER_STATE).prefix.partition("/")[2]),
        }

    def list(self, folder: str, *, after: str = "", limit: int | None = None) -> dict[str, int]:
        found = super().list(folder, after=after, limit=limit)
        if folder in self._old:
            count, prefix = self._old[folder]
            start = bisect_right(range(count), after, key=lambda at: prefix(at) + "0" * 64)
            found |= {prefix(at) + "0" * 64: 1 for at in range(start, min(count, start + (limit or count)))}
        found = dict(sorted(found.items())[:limit])
        self.requests += max(1, -(-len(found) // 1000))
        return found

    def scan(self, folder: str, *, after: str = "") -> Iterator[tuple[str, int]]:
        while found := self.list(folder, after=after, limit=1000):
            yield from found.items()
            after = next(reversed(found))

    def get(self, name: str) -> bytes | None:
        self.requests += 1
        return super().get(name)

    def put_new(self, name: str, data: bytes) -> bool:
        self.requests += 1
        if self.fails:
            raise StorageError("503")
        return super().put_new(name, data)

    def identity(self) -> str:
        return ""


def state(index: int) -> SavedState:
    snapshot = SnapshotObject(index, 1, "")
    return SavedState(
        cluster_id=CLUSTER, founding_id=FOUNDING_ID, node="n1", taken_ns=0, index=index, digest="", snapshot=snapshot
    )


def entry(index: int) -> Entry:
    return Entry(index, 1, b"\0\3%d" % index)


def replica(index: int, bootstrap: int, epoch: Epoch) -> SimpleNamespace:
    """What these parts use of a node whose log ends there. No real one could have a million entries in this time."""
    machine = SimpleNamespace(epoch=epoch, samples=[], origin_synchronous_term=0)

    def propose(_payload: bytes) -> asyncio.Future[None]:
        machine.epoch = Epoch(2, is_open=False, origin=Epoch(), index=machine.epoch.index + 1, origin_id=FOUNDING_ID)
        (done := asyncio.Future()).set_result(None)
        return done

    raft = SimpleNamespace(applied_index=index, last_index=index, founding_id=bootstrap, propose=propose, members={})
    vars(raft).update(role="leader", leader="n2", is_voter=True, is_ready=False, command_version=3, peers=list, term=1)
    raft.options, raft.is_spare = SimpleNamespace(entry_bytes_max=1000), False
    raft.agreed_ns = 0
    journal = SimpleNamespace(first_index=2, entry=entry)
    journal.entries = lambda first, last, bytes_max: [*map(entry, range(first, last + 1))]
    return SimpleNamespace(
        raft=raft, machine=machine, journal=journal, disk=SimpleNamespace(exists=lambda _name: False)
    )


async def costs(root: Path, count: int, *, is_chained: bool) -> dict[str, tuple[int, int]]:
    """The requests and the peak of memory of each step."""
    root.mkdir()
    store, found = LongStore(root, count, is_chained=is_chained), {}
    backups, environment = BackupRepository(store), replace(REAL_ENVIRONMENT, open_store=lambda _url: store)
    for back in range(8):
        backups.add(state(count - RECENT - back))

    @asynccontextmanager
    async def step(name: str) -> AsyncIterator[None]:
        store.requests = 0
        tracemalloc.start()
        try:
            yield
            found[name] = store.requests, tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()

    node = replica(count + 1, FOUNDING_ID, Epoch())
    shipping = LogShipper(BackupTarget(node, CLUSTER, BackupConfig("file:///"), environment), "n1")
    async with step("shipping after a start"):
        await shipping._round()
    node.raft.applied_index, store.fails = count + 2, True
    with pytest.raises(StorageError):
        await shipping._round()
    store.fails = False
    async with step("shipping after an error"):
        await shipping._round()
    async with step("checking the log"):
        await shipping._snapshot_shipper._repair_log(count - RECENT * is_chained)

    closed = Epoch(2, is_open=False, origin=Epoch(), index=count, origin_id=FOUNDING_ID)
    standby = replica(0, 8, closed)
    follower = StandbyFollower(standby, CLUSTER, StandbyConfig("file:///"), environment)
    async with step("following"):
        await follower._try_catch_up()
        await follower._try_catch_up()
    assert standby.machine.epoch.index == count + 2
    async with step("promoting"):
        with pytest.raises(OutcomeUnknown):
            await follower.take_over(accepts_loss=True)
        await follower._try_catch_up()
        await follower.take_over(accepts_loss=True)

    inheriting = Takeover(BackupTarget(replica(0, 9, closed), CLUSTER, BackupConfig("file:///"), environment))
    async with step("opening"):
        assert (await inheriting.predecessor()).founding_id == 8
    async with step("finding what to restore"):
        assert backups.history(CLUSTER, is_whole=False).end == count + 2
    for part in (shipping, follower, inheriting):
        await part.stop()
    return found


@pytest.mark.parametrize("is_chained", [True, False], ids=["format 2", "format 1"])
@pytest.mark.usefixtures("no_interned_paths")
async def test_a_million_blocks_take_at_most_twice_the_requests_and_memory_of_a_thousand(
    tmp_path: Path, is_chained: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(standby, "_CLOSING_S_MAX", 0.0)

    short = await costs(tmp_path / "short", 1000, is_chained=is_chained)
    long = await costs(tmp_path / "long", 1_000_000, is_chained=is_chained)
    # A peak includes what the rest of the process allocates meanwhile, so the lower of two counts.
    again = await costs(tmp_path / "again", 1_000_000, is_chained=is_chained)

    for name, (requests, memory) in long.items():
        assert requests <= 2 * short[name][0], name
        assert min(memory, again[name][1]) <= 2 * short[name][1], name


@pytest.mark.parametrize("first", [996, 300])
def test_a_block_of_format_1_that_reaches_beyond_the_chained_log_is_found(tmp_path: Path, first: int) -> None:
    """An old backup may have blocks of both formats, in any order."""
    backups = BackupRepository(FolderStore(tmp_path))
    backups.put_entries(CLUSTER, FOUNDING_ID, [entry(999), entry(1000)])
    backups.store.put_new(f"log-{CLUSTER}-{FOUNDING_ID}/{first:020d}-{1005:020d}-{0:020d}-{'0' * 64}", b"")

    assert [block.last for block in backups.log(CLUSTER, FOUNDING_ID).since(1000)] == [1005, 1000]
