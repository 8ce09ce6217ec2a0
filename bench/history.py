"""`python -m bench.history [--transfers 50000000]`: what a long history costs three nodes with a backup.

One history is filled with transfers, holds, posts and reversals, while the third node is off. Its batches have rising
and random ids in turn, so each kind of id meets an index of the full size. Then the third node is wiped and fetches it
all. Whatever is timed is compared in turns with a young cluster, so that a busy machine slows both alike. It needs
500 bytes of disk for each transfer, in the current directory.

`--refill-from 1000000 --transfers 30000000` measures only how long a wiped node takes to vote, and to have all history.
"""

import argparse
import random
import shutil
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from msgspec.structs import replace

from bench.cluster import loaded_cluster, processor_s
from bench.crowd import restore, running, write_config
from bench.history_load import ACCOUNTS, DEADLINE_S, KINDS, Batch, Payments, client_of, pay
from bench.memory_limit import in_page_cache, leave_page_cache, limited
from bench.usage import memory_of
from raftpay import Account, CreateTransferResult, Transfer, TransferFlag, TransferQuery
from raftpay.admin.check import check_ledgers
from raftpay.admin.node_rebuild import put_aside
from raftpay.ledger.snapshot.window import WindowSizes
from raftpay.ledger.types import BATCH_EVENTS_MAX
from raftpay.local.cluster import LocalCluster
from raftpay.protocol.status import NodeStatus
from raftpay_lab.bench.accounts import CURRENCY, account_id
from raftpay_lab.drills.load import run_load

MILLION = 1_000_000
TURN = WindowSizes().segment_entries - 100
SEARCHED_SMALL, SEARCHED_LARGE = 100_000, 10 * MILLION
SEARCH_TURNS, SEARCHES = 20, 20
RESTARTS = 3
STATE_BATCHES = 60
# Background threads that used less between two looks only scrub, and probe the disk.
QUIET_S = 0.02
# Beside what the node took at its peak.
LIMIT_ROOM_BYTES = 64 << 20
# A busy machine must not cause elections.
SETTINGS = """
[raft]
election_timeout_min_s = 10.0
election_timeout_max_s = 20.0
heartbeat_s = 0.2
[limits]
request_timeout_s = 600.0
message_timeout_s = 600.0
stop_timeout_s = 120.0
"""


def say(text: str) -> None:
    print(text, flush=True)


def memory_mb(cluster: LocalCluster, field: str) -> list[int]:
    """Of each node that runs, VmRSS (now) or VmHWM (the most there was), in MB."""
    return [memory_of(pid, field) for pid in map(cluster.pid, cluster.names) if pid]


class Ledger:
    """A cluster, and what has been paid in it. samples: batches to send again."""

    def __init__(self, cluster: LocalCluster) -> None:
        self.cluster, self.payments = cluster, Payments()
        self.samples: dict[str, list[Batch]] = {}

    @property
    def running(self) -> list[str]:
        return [name for name in self.cluster.names if self.cluster.pid(name)]

    def follower(self) -> str:
        leader = self.cluster.wait_leader(timeout_s=DEADLINE_S)
        return next(name for name in reversed(self.running) if name != leader)

    def size_bytes(self, pattern: str) -> int:
        """Of the files of one node."""
        return sum(path.stat().st_size for path in self.cluster.config.node(self.running[0]).data.glob(pattern))

    def settle(self) -> float:
        """Wait until the nodes have sealed, merged and saved all. Returns a node's mean processor time so far."""
        pids, before_s = [*filter(None, map(self.cluster.pid, self.running))], -1.0
        while True:
            threads = [task for pid in pids for task in Path(f"/proc/{pid}/task").iterdir() if task.name != str(pid)]
            with suppress(FileNotFoundError, ProcessLookupError):
                # On a busy machine, a thread may have work and still use no time.
                states = {(task / "stat").read_text().rpartition(")")[2].split()[0] for task in threads}
                used_s = sum(int((task / "schedstat").read_text().split()[0]) for task in threads) / 1e9
                if states <= {"S"} and used_s - before_s < QUIET_S and self._have_applied_all():
                    return statistics.mean(processor_s(self.cluster, name) for name in self.running)
                before_s = used_s
            time.sleep(0.4)

    def _have_applied_all(self) -> bool:
        return len({self.cluster.wait_answer(name, timeout_s=DEADLINE_S).applied_index for name in self.running}) == 1

    def fill(self, kinds: Sequence[str], count: int) -> None:
        """Pay until there are so many transfers."""
        run_load(pay(self.cluster.addresses, self.payments.batches(kinds, count - self.payments.count)))

    def sample(self, name: str, kinds: Sequence[str]) -> None:
        self.samples[name] = [self.payments.batch(kind) for kind in kinds]
        run_load(pay(self.cluster.addresses, self.samples[name]))

    def turn(self, kind: str) -> tuple[float, float]:
        """Pay a segment. Returns the seconds for each transfer: until its answer, and of a node's processor."""
        batches, before_s = list(self.payments.batches([kind], TURN)), self.settle()
        seconds, count = run_load(pay(self.cluster.addresses, batches)), sum(map(len, batches))
        return seconds / count, (self.settle() - before_s) / count

    def start(self, name: str) -> tuple[float, float]:
        """Returns the seconds until the node is back, and those of its processor."""
        began_s = time.perf_counter()
        self.cluster.start_node(name)
        self.wait_back(name)
        return time.perf_counter() - began_s, processor_s(self.cluster, name)

    def wait_until(self, name: str, is_met: Callable[[NodeStatus], object]) -> None:
        """Wait until the node votes, knows a leader, and has a status that meets the condition."""
        cluster = self.cluster
        while not ((found := cluster.probe(name, timeout_s=10)) and found.is_voter and found.leader and is_met(found)):
            if name in cluster.died():
                raise RuntimeError(cluster.describe_death(name))
            time.sleep(0.05)

    def applied_by_others(self, name: str) -> int:
        others = (other for other in self.running if other != name)
        return max(self.cluster.wait_answer(other, timeout_s=DEADLINE_S).applied_index for other in others)

    def wait_back(self, name: str) -> None:
        """Wait until the node votes, has applied all, and has all history."""
        index = self.applied_by_others(name)
        self.wait_until(name, lambda status: status.applied_index >= index and not status.history)

    def stop(self, name: str) -> None:
        assert self.cluster.stop_node(name, timeout_s=DEADLINE_S)


@contextmanager
def new_ledger() -> Iterator[Ledger]:
    with tempfile.TemporaryDirectory(prefix="raftpay-bench-", dir=Path.cwd()) as name:
        folder = Path(name)
        (folder / "target").mkdir()
        settings = f'{SETTINGS}[backup]\ntarget = "{(folder / "target").as_uri()}"\n'
        with loaded_cluster(folder / "cluster", accounts=ACCOUNTS, settings=settings, ready_s=DEADLINE_S) as cluster:
            yield Ledger(cluster)


def grow(old: Ledger, kinds: Sequence[str], total: int) -> None:
    """Fill the history, and watch the memory from a tenth of it on."""
    old.sample("first", kinds)
    searched, rows = min(SEARCHED_LARGE, total // 5), []
    for count in sorted({searched, *(total * tenths // 10 for tenths in range(1, 11))}):
        old.fill(kinds, count)
        used_s, count_now = old.settle(), old.payments.count
        rows.append((count_now, memory_mb(old.cluster, "VmRSS"), memory_mb(old.cluster, "VmHWM"), used_s))
        say(f"{count_now:,} transfers: nodes have {rows[-1][1]} MB, at their peaks {rows[-1][2]} MB")
        if count == searched:
            compare_searches(old)
        if count == total // 2:
            old.sample("middle", kinds)
    first, last = rows[0], rows[-1]
    count = last[0] - first[0]
    for what, sizes_mb in (("at rest", (first[1], last[1])), ("at the peak", (first[2], last[2]))):
        growth = max(after - before for before, after in zip(*sizes_mb, strict=True)) * 1e6 / count
        say(f"memory {what} grows by {growth:.2f} bytes for each transfer (goal: at most 1)")
    parts = {"Parquet": "archive/*.parquet", "lookup files": "index/*.lookup", "index": "index/*.run"}
    sizes = ", ".join(f"{name} {old.size_bytes(pattern) / last[0]:.1f}" for name, pattern in parts.items())
    say(f"for each transfer: {(last[3] - first[3]) / count * 1e6:.1f} µs of a node's processor; bytes of disk: {sizes}")


async def search(ledger: Ledger, name: str, what: str, dice: random.Random) -> list[float]:
    """The seconds of each of some searches at this node, one after the other."""
    seconds = []
    async with client_of([ledger.cluster.addresses[ledger.cluster.names.index(name)]]) as client:
        await client.lookup_accounts([])
        for number in dice.sample(ledger.payments.named, SEARCHES):
            reference = f"invoice {number}"
            query = TransferQuery(reference) if what == "reference" else TransferQuery(metadata={"order": str(number)})
            began_s = time.perf_counter()
            page = await client.query_transfers(query)
            seconds.append(time.perf_counter() - began_s)
            assert ([one.reference for one in page.items], page.cursor) == ([reference], ""), page
    return seconds


def compare_searches(old: Ledger) -> None:
    """The young ledger is all in memory. Whether the old one's files are depends on the system, so both are tried."""
    folders = [old.cluster.config.node(name).data / "index" for name in old.running]
    with new_ledger() as young:
        young.stop(young.follower())
        young.fill(KINDS, SEARCHED_SMALL)
        young.settle()
        for folder in folders:
            leave_page_cache(folder)
        time_searches(young, old, "on disk")
        with in_page_cache(folders):
            time_searches(young, old, "in the page cache")


def time_searches(young: Ledger, old: Ledger, where: str) -> None:
    for what in ("reference", "metadata"):
        dice, seconds = random.Random(what + where), (list[float](), list[float]())
        for turn in range(SEARCH_TURNS):
            for ledger, found in zip((young, old), seconds, strict=True):
                # A follower takes longer, so both sides ask one equally often.
                name = ledger.follower() if turn % 2 else ledger.cluster.wait_leader(timeout_s=DEADLINE_S)
                found += run_load(search(ledger, name, what, dice))
        small, large = (statistics.median(found) * 1000 for found in seconds)
        say(
            f"search by {what}: {small:.2f} ms among {young.payments.count:,} transfers, {large:.2f} ms among "
            f"{old.payments.count:,} {where}: {large / small:.2f} times (goal: at most 2)"
        )


def time_refill(ledger: Ledger, name: str) -> tuple[float, float, float]:
    """Wipe a stopped node and start it. Return the seconds until it votes, has applied the log, and has all history.

    It applies the log later than it votes if an entry after the snapshot reverses an old transfer.
    """
    aside = put_aside(ledger.cluster.config, name, leader_within_s=DEADLINE_S)
    assert aside is not None
    shutil.rmtree(aside)
    index, began_s = ledger.applied_by_others(name), time.perf_counter()
    ledger.cluster.start_node(name)
    ledger.wait_until(name, lambda status: status.commit_index >= index)
    vote_s = time.perf_counter() - began_s
    ledger.wait_until(name, lambda status: status.applied_index >= index)
    applied_s = time.perf_counter() - began_s
    ledger.wait_back(name)
    return vote_s, applied_s, time.perf_counter() - began_s


def compare_refills(kinds: Sequence[str], sizes: Sequence[int]) -> None:
    """The nodes are restarted first, so that at each size the leader's snapshot is followed by little log."""
    votes_s = []
    with new_ledger() as ledger:
        ledger.stop(wiped := ledger.follower())
        for size in sizes:
            ledger.fill(kinds, size)
            ledger.settle()
            for name in ledger.running:
                ledger.stop(name)
                ledger.cluster.start_node(name)
                ledger.cluster.wait_leader(timeout_s=DEADLINE_S)
            turns = []
            for _ in range(RESTARTS):
                turns.append(time_refill(ledger, wiped))
                ledger.stop(wiped)
            vote_s, applied_s, complete_s = map(statistics.median, zip(*turns, strict=True))
            votes_s.append(vote_s)
            say(
                f"a wiped node votes after {vote_s:.2f} s with {ledger.payments.count:,} transfers, has applied "
                f"the log after {applied_s:.1f} s, and has all history after {complete_s:.1f} s"
            )
    say(f"the vote takes {votes_s[-1] / votes_s[0]:.2f} times as long at the larger size (goal: at most 1.5)")


def refill(old: Ledger, name: str) -> None:
    megabytes, limit = old.size_bytes("archive/*") / 1e6, old.cluster.config.snapshot.fetch_rate_bytes_max / 1e6
    vote_s, _, seconds = time_refill(old, name)
    used_s = processor_s(old.cluster, name)
    say(
        f"a wiped node votes after {vote_s:.1f} s. It fetches {megabytes:,.0f} MB in {seconds:.0f} s, with "
        f"{used_s:.0f} s of its processor: {megabytes / seconds / limit:.2f} of the {limit:.0f} MB/s that "
        "fetch_rate_bytes_max allows"
    )


def restore_lazily(ledger: Ledger) -> None:
    """Restore a copy on three nodes, and make a payment whose id is unlike those of the history."""
    parent = ledger.cluster.config_path.parents[1]
    folder = parent / "restored"
    ledger.settle()
    write_config(folder, 3, cluster_id=ledger.cluster.config.cluster_id)
    began_s = time.perf_counter()
    restore(folder, parent / "target", {}, "--lazy", "--copy")
    with running(LocalCluster(folder), ACCOUNTS) as copy:
        copy.client.open_books()
        assert copy.client.create_transfer(Transfer("first", account_id(0), account_id(1), 1))
        seconds = time.perf_counter() - began_s
    say(f"a lazy restore of {ledger.payments.count:,} transfers takes its first payment after {seconds:.1f} s")


def compare_rates(old: Ledger, young: Ledger, kind: str, count: int) -> None:
    turns = [(young.turn(kind), old.turn(kind)) for _ in range(max(1, round(count / TURN)))]
    (first_s, first_used_s), (last_s, last_used_s) = (
        map(statistics.mean, zip(*side, strict=True)) for side in zip(*turns, strict=True)
    )
    say(
        f"{kind} ids: {1 / first_s:,.0f} a second in the first {young.payments.count:,}, {1 / last_s:,.0f} up to "
        f"{old.payments.count:,}: {first_s / last_s:.2f} (goal: {0.9 if kind == 'rising' else 0.6}). By a node's "
        f"processor, {first_used_s * 1e6:.2f} and {last_used_s * 1e6:.2f} µs each: {first_used_s / last_used_s:.2f}"
    )


def compare_restarts(old: Ledger, young: Ledger) -> None:
    """After a kill, a node also applies again what its log has after the last snapshot."""

    def restart(ledger: Ledger, how: str) -> tuple[float, float]:
        name = ledger.follower()
        (ledger.cluster.kill if how == "SIGKILL" else ledger.stop)(name)
        return ledger.start(name)

    for how, count in (("SIGKILL", 1), ("a clean stop", RESTARTS)):
        turns = [(restart(young, how), restart(old, how)) for _ in range(count)]
        (small_s, small_used_s), (large_s, large_used_s) = (
            map(statistics.median, zip(*side, strict=True)) for side in zip(*turns, strict=True)
        )
        say(
            f"restart after {how}: {small_s:.2f} s at {young.payments.count:,}, {large_s:.2f} s at "
            f"{old.payments.count:,}: {large_s / small_s:.2f} times (goal: at most 2). By its processor, "
            f"{small_used_s:.2f} and {large_used_s:.2f} s: {large_used_s / small_used_s:.2f} times"
        )


async def send_again(ledger: Ledger) -> None:
    """Send the samples again, as they were and with another code."""
    async with client_of(ledger.cluster.addresses) as client:
        for name, batches in ledger.samples.items():
            for batch in batches:
                same = await client.create_transfers(batch)
                other = await client.create_transfers([replace(one, code=1) for one in batch])
                assert set(same.numbers) == {CreateTransferResult.EXISTS}, name
                assert set(other.numbers) == {CreateTransferResult.EXISTS_WITH_DIFFERENT_CODE}, name
            say(f"{sum(map(len, batches)):,} ids of the {name} batches sent again: all refused")


async def hand_over(ledger: Ledger, name: str) -> None:
    async with client_of(ledger.cluster.addresses) as client:
        await client.hand_over(name)


def go_on_under_limit(old: Ledger, kinds: Sequence[str], limit_bytes: int) -> None:
    """The limited node leads, so every answer waits for it. It begins with nothing in the page cache."""
    cluster, name = old.cluster, old.follower()
    old.stop(name)
    leave_page_cache(cluster.config.node(name).data)
    index_mb, derived_mb = old.size_bytes("index/*.run") / 1e6, old.size_bytes("index/*") / 1e6
    cluster.start_node(name)
    with limited(cluster.pid(name) or 0, limit_bytes) as how:
        try:
            old.wait_back(name)
            run_load(hand_over(old, name))
            say(
                f"{name} leads under a limit of {limit_bytes / 1e6:.0f} MB ({how}); its index has {index_mb:,.0f} MB, "
                f"with the lookup files {derived_mb:,.0f} MB"
            )
            for kind in kinds:
                seconds = statistics.mean(old.turn(kind)[0] for _ in range(2))
                say(f"  {kind} ids: {1 / seconds:,.0f} a second")
            run_load(send_again(old))
            assert cluster.wait_leader(timeout_s=DEADLINE_S) == name
            check_ledgers(dict(zip(cluster.names, cluster.addresses, strict=True)), deadline_s=DEADLINE_S)
            say("ledger balanced, digests equal")
        finally:
            if cluster.pid(name):
                cluster.kill(name)


async def open_accounts_and_holds(ledger: Ledger, what: str) -> None:
    async with client_of(ledger.cluster.addresses) as client:
        for _ in range(STATE_BATCHES):
            ids = ledger.payments.ids("rising")
            if what == "account":
                assert await client.create_accounts([Account(id_, CURRENCY) for id_ in ids])
            else:
                holds = [Transfer(id_, account_id(0), account_id(1), 1, flags=TransferFlag.PENDING) for id_ in ids]
                assert await client.create_transfers(holds)


def measure_state() -> None:
    """What does stay in memory. Sealing has begun before each measurement, and follows it."""
    with new_ledger() as young:
        young.stop(young.follower())
        young.fill(KINDS[:1], 3 * TURN)
        for what in ("account", "open hold"):
            young.settle()
            before_mb = max(memory_mb(young.cluster, "VmHWM"))
            run_load(open_accounts_and_holds(young, what))
            young.fill(KINDS[:1], young.payments.count + 3 * TURN)
            young.settle()
            growth = (max(memory_mb(young.cluster, "VmHWM")) - before_mb) * 1e6 / (STATE_BATCHES * BATCH_EVENTS_MAX)
            say(f"each {what} adds {growth:.0f} bytes to a node's peak")


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.history", description=__doc__)
    parser.add_argument("--transfers", type=int, default=50 * MILLION, help="how many (50,000,000)")
    parser.add_argument("--ids", choices=KINDS, help="only this kind of ids")
    parser.add_argument("--refill-from", type=int, metavar="COUNT", help="only time refills, at this size and the full")
    arguments = parser.parse_args()
    kinds, total = KINDS if arguments.ids is None else (arguments.ids,), arguments.transfers
    if arguments.refill_from:
        compare_refills(kinds, (arguments.refill_from, total))
        return 0
    with new_ledger() as young:
        young.stop(absent := young.follower())
        young.fill(kinds, min(MILLION, total // 10))
        restore_lazily(young)
        refill(young, absent)
    with new_ledger() as old:
        old.stop(absent := old.follower())
        grow(old, kinds, total)
        limit_bytes = max(memory_mb(old.cluster, "VmHWM")) * MILLION + LIMIT_ROOM_BYTES
        restore_lazily(old)
        refill(old, absent)
        for kind in kinds:
            with new_ledger() as young:
                compare_rates(old, young, kind, min(MILLION, total // 10))
                if kind == kinds[-1]:
                    old.sample("last", kinds)
                    compare_restarts(old, young)
        go_on_under_limit(old, kinds, limit_bytes)
    measure_state()
    return 0


if __name__ == "__main__":
    sys.exit(main())
