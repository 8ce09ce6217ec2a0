"""Tries one fault of one disk on a simulated cluster, in the situation where the most can be lost.

1. A minority of the nodes stops, and so falls behind. All disks are copied, as the older versions.
2. The bare majority elects new leaders, acknowledges payments, and stops: cleanly, killed, or by a power cut.
3. The disk of its leader or of a follower is damaged.
4. The nodes start in some order. Whenever a majority runs, it has time to elect a leader and to take payments.

In place of step 3, the power may fail while the majority syncs one more entry. The leader or a follower then keeps any
part of that sync's two writes, and the other nodes keep nothing of them. That is no damage, and must need no repair.

Every acknowledged payment must then be in the ledger. The one exception is a rollback of the whole disk that no running
node could notice. Then each payment must be on some disk, and the nodes must report the fork.
"""

import copy
import random
from collections.abc import Iterator
from contextlib import closing, suppress
from dataclasses import dataclass, fields, replace
from enum import Enum
from functools import cache, partial
from itertools import permutations, product

from msgspec import structs

from raftpay import Account, NotCommitted, OutcomeUnknown, Transfer
from raftpay.config import CommitConfig, ScrubConfig
from raftpay.core.replica.replay import apply_entry, entries_between
from raftpay.core.replica.stored import ReplicaOptions
from raftpay.core.storage.journal import Journal
from raftpay_lab.sim import settings
from raftpay_lab.sim.checks.invariants import RaftInvariants
from raftpay_lab.sim.checks.linearizability import RequestHistory
from raftpay_lab.sim.checks.message_checks import MessageChecker
from raftpay_lab.sim.checks.scrub_checks import NEVER
from raftpay_lab.sim.scenarios.backup_scenario import SimBackup
from raftpay_lab.sim.settings import SpareLayout
from raftpay_lab.sim.simulation import without_logs_and_gc
from raftpay_lab.sim.trace import SimTrace, ViolationError
from raftpay_lab.sim.world.cluster import SimCluster, program_for
from raftpay_lab.sim.world.disk import PowerLossError
from raftpay_lab.sim.world.network import Network
from raftpay_lab.sim.world.node import SimWorld, leader_of
from raftpay_lab.sim.world.runtime import SimScheduler
from raftpay_lab.sim.world.sockets import Sockets
from tests.campaigns.disk_faults.damage import NO_FAULT, ROLLBACK, WIPE, Damage, Fault, Files, faults_of
from tests.core.storage.tears import TEARS, Tear

SETTINGS = settings.SimSettings(
    0.095,
    ReplicaOptions(
        replace(settings.JOURNAL_OPTIONS, file_bytes=6 * 1024),
        settings.SNAPSHOT_OPTIONS,
        NEVER,
        structs.replace(settings.SEALED_EARLY, group_accounts=4),
        settings.TINY_CACHE,
    ),
    CommitConfig(command_events_max=64),
)
# These give every kind of file, and a newest segment of two pages with payments that no snapshot has.
PAID_BY_ALL = 75
PAID_BY_MAJORITY = 60
# An older version is also tried without a new term, and after so few payments that no snapshot has any of them.
FEW_PAID = 2
UNANSWERED_BYTES_MAX = 2048
ELECTION_S = 1.5
GREETING_S = 0.05
PATIENCE_S = 20.0
ACCOUNTS = [f"account-{number}" for number in range(6)]


class Stop(Enum):
    CLEAN = "clean stop"
    KILL = "kill"
    POWER_CUT = "power cut"
    WITHIN_SYNC = "interrupted sync"


class Outcome(Enum):
    HEALED = "all nodes caught up without an operator"
    REBUILT = "the damaged node refused to start, and was rebuilt"
    FORKED = "the nodes kept both histories, and reported the fork"


@dataclass(frozen=True)
class Case:
    nodes: int
    stop: Stop
    # "leader" or "follower".
    victim: str
    fault: Fault | Tear
    # The nodes in the order in which they start, as D (damaged), I (intact) and B (behind). "" starts all at once.
    order: str
    paid_count: int = PAID_BY_MAJORITY

    def __str__(self):
        situation = f"{self.nodes} nodes, {self.paid_count} paid, {self.stop.value}, {self.victim}"
        return f"{situation}, {self.fault}, order {self.order or 'at once'}"


class ForkedInvariants(RaftInvariants):
    """Checks nothing of Raft, whose guarantees rest on disks that do not go back in time."""

    def _ignore(self, *_, **__):
        pass

    appended = cutting = sending = _check_found = _check_members = _check_new_leader = _ignore

    def check_iteration(self, process):
        process.role_seen = process.raft.role
        self.commit_max = max(self.commit_max, process.raft.commit_index)
        return process.raft.watched_state

    def applied(self, process, index, *_):
        process.applied_index = index

    restored = applied


class Run:
    """A simulated cluster and one client."""

    def __init__(
        self,
        nodes,
        seed,
        *,
        now_s=0.0,
        invariants=RaftInvariants,
        scrub=NEVER,
        settings=SETTINGS,
        backup=None,
        spares=(),
    ):
        self.schedule = schedule = SimScheduler()
        schedule.now_s = now_s
        self.trace = trace = SimTrace(lambda: schedule.now_s)
        self.invariants = invariants(trace)
        rng = random.Random(seed)
        sizes = settings.replica.sizes
        self.backup = SimBackup(0, backup, schedule, self.invariants, sizes)
        world = SimWorld(
            schedule,
            Network(schedule, rng, trace),
            Sockets(schedule, rng),
            RequestHistory(trace, sizes),
            self.invariants,
            MessageChecker(trace),
            rng,
            [f"n{number + 1}" for number in range(nodes)],
            replace(settings, replica=replace(settings.replica, scrub=scrub)),
            self.backup.site(),
            SpareLayout(spares),
        )
        self.cluster = SimCluster(world, rng)
        self.members = {member.name: member for member in self.cluster.members}
        for member in self.cluster.members:
            member.sync_s = (0.0002, 0.002)
        self.program = program_for(world, "127.0.0.9:1", world.names, rng)
        self.paid = []

    def close(self):
        self.cluster.close()
        self.program.loop.die()
        self.schedule.enter(None)

    def wait(self, seconds, is_over=lambda: False):
        self.schedule.run_until(self.schedule.now_s + seconds, lambda: self.trace.violation is not None or is_over())
        if self.trace.violation is not None:
            raise self.trace.violation
        return is_over()

    def demand(self, what, is_met):
        if not self.wait(PATIENCE_S, is_met):
            raise self.trace.violated(what, self.cluster.states())

    def finish(self, loop, job):
        """Run a coroutine function on a simulated loop, and return its result."""
        tasks = []
        loop.deliver(lambda: tasks.append(loop.create_task(job())))
        self.demand("a call ends", lambda: tasks and tasks[0].done())
        return tasks[0].result()

    def call(self, method, argument):
        return self.finish(self.program.loop, partial(getattr(self.program.client, method), argument))

    def pay(self, count):
        for _ in range(count):
            number = len(self.paid)
            transfer = Transfer(f"paid-{number}", ACCOUNTS[0], ACCOUNTS[1 + number % 5], 1)
            assert self.call("create_transfers", [transfer]).are_ok
            self.paid.append(transfer.id)

    @property
    def running(self):
        return [member.process for member in self.cluster.members if member.role != "down"]

    def is_served(self):
        return any(process.raft.is_ready for process in self.running)

    def has_fork(self):
        return any(process.raft.fork for process in self.running)

    def stop(self, member, *, is_clean):
        if is_clean:
            loop, raft = member.process.loop, member.process.raft
            self.finish(loop, partial(raft.transfer_leadership, 1.0))
            self.finish(loop, partial(raft.take_snapshot, 1.0))
        member.is_off = True
        member.end(why="stopped")

    def kill_within_sync(self, members):
        """Send an entry of several sectors, and kill each node when it has written both files and synced neither."""
        # The entry must fit into each node's present journal file.
        journals = [member.process.journal for member in members]
        while any(journal.files[-1].size - journal.files[-1].end < UNANSWERED_BYTES_MAX for journal in journals):
            self.pay(1)
        self.wait(1.0)
        for journal in journals:
            journal.begin_sync = lambda saves_commit: None  # The nodes' own syncs would end too soon.
        transfers = [Transfer(f"unanswered-{number}".ljust(60, "x"), *ACCOUNTS[1:3], 1) for number in range(14)]
        loop = self.program.loop
        loop.deliver(lambda: loop.create_task(self.program.client.create_transfers(transfers)))
        self.demand("all append the entry", lambda: all(one.synced_index < one.last_index for one in journals))
        for member, journal in zip(members, journals, strict=True):
            job = Journal.begin_sync(journal)
            assert job.mirror_write.is_copy
            member.disk.interrupt(1, PowerLossError())
            with suppress(PowerLossError):
                job.run()
            self.stop(member, is_clean=False)


@dataclass(frozen=True)
class Stopped:
    """A cluster after step 2."""

    run: Run
    # The last leader, then its followers, then the nodes that are behind.
    names: list[str]
    files: dict[str, Files]
    # The older versions. After Stop.WITHIN_SYNC, they are what was durable at the stop.
    older: dict[str, Files]

    def victim(self, role):
        return self.names[0 if role == "leader" else 1]


@cache
def stopped_cluster(nodes, stop, paid_count=PAID_BY_MAJORITY) -> Stopped:
    with without_logs_and_gc(), closing(Run(nodes, 0, scrub=ScrubConfig(interval_s=0.5))) as run:
        run.cluster.start()
        run.cluster.bootstrap()
        assert run.call("create_accounts", [Account(name, "EUR") for name in ACCOUNTS]).are_ok
        assert not run.call("create_transfers", [Transfer("refused", ACCOUNTS[0], "nobody", 1)]).are_ok
        run.pay(PAID_BY_ALL)
        run.wait(1.0)
        older = {name: member.disk.files() for name, member in run.members.items()}
        behind = [member for member in run.cluster.members if member.role == "follower"][: nodes // 2]
        for member in behind:
            run.stop(member, is_clean=True)
        run.pay(3)
        if paid_count > FEW_PAID:
            first = leader_of(run.cluster.members)
            first.hand_over()
            run.demand("a handover", lambda: run.is_served() and first.role == "follower")
        run.pay(paid_count)
        leader = leader_of(run.cluster.members)
        majority = [leader, *(member for member in run.cluster.members if member.role == "follower")]
        if stop is Stop.WITHIN_SYNC:
            run.kill_within_sync(majority)
            older = {name: member.disk.synced_files() for name, member in run.members.items()}
        for member in majority:
            run.stop(member, is_clean=stop is Stop.CLEAN)
    files = {
        name: member.disk.synced_files() if stop is Stop.POWER_CUT else member.disk.files()
        for name, member in run.members.items()
    }
    return Stopped(run, [member.name for member in (*majority, *behind)], files, older)


def orders(nodes):
    roles = "D" + "I" * (nodes // 2) + "B" * (nodes // 2)
    return ["", *sorted({"".join(order) for order in permutations(roles)})]


def cases(nodes) -> Iterator[Case]:
    victims = ("leader", "follower")
    for victim, tear, order in product(victims, TEARS, orders(nodes)):
        yield Case(nodes, Stop.WITHIN_SYNC, victim, tear, order)
    stops = (Stop.CLEAN, Stop.KILL, Stop.POWER_CUT)
    for paid_count, stop, victim in product((PAID_BY_MAJORITY, FEW_PAID), stops, victims):
        stopped = stopped_cluster(nodes, stop, paid_count)
        name = stopped.victim(victim)
        for fault in faults_of(stopped.files[name], stopped.older[name]):
            if paid_count == PAID_BY_MAJORITY or fault.damage is Damage.OLDER:
                yield from (Case(nodes, stop, victim, fault, order, paid_count) for order in orders(nodes))


def try_case(case) -> Outcome:
    """Raises ViolationError."""
    stopped = stopped_cluster(case.nodes, case.stop, case.paid_count)
    with without_logs_and_gc(), closing(_damaged_cluster(case, stopped)) as run:
        _start(run, case, stopped)
        return _judge(run, case, run.members[stopped.victim(case.victim)])


def violation_in(case) -> str:
    try:
        try_case(case)
    except ViolationError as error:
        return error.name
    return ""


def _damaged_cluster(case, stopped):
    before = stopped.run
    checks = ForkedInvariants if case.fault == ROLLBACK else RaftInvariants
    run = Run(case.nodes, str(case), now_s=before.schedule.now_s + 1.0, invariants=checks)
    run.paid += before.paid
    for field in fields(RaftInvariants):
        if field.name not in ("trace", "counts", "synchronous"):
            setattr(run.invariants, field.name, copy.copy(getattr(before.invariants, field.name)))
    victim = stopped.victim(case.victim)
    struck = {victim: case.fault.strike(stopped.files[victim], stopped.older[victim])}
    if case.stop is Stop.WITHIN_SYNC:
        for name, files in (stopped.older | struck).items():
            run.members[name].disk.put_files(files)
        return run
    files = stopped.files | struck
    for name, member in run.members.items():
        damaged = [file for file, data in stopped.files[name].items() if files[name].get(file) != data]
        member.disk.put_files(files[name], damaged=damaged)
    run.members[victim].is_damaged = case.fault != NO_FAULT
    if case.fault in (ROLLBACK, WIPE):
        run.invariants.forget(victim)
    return run


def _start(run, case, stopped):
    victim = stopped.victim(case.victim)
    majority = case.nodes // 2 + 1
    waiting = {
        "D": [victim],
        "I": [name for name in stopped.names[:majority] if name != victim],
        "B": stopped.names[majority:],
    }
    for count, role in enumerate(case.order[:-1], 1):
        run.members[waiting[role].pop()].start()
        if count < majority:
            run.wait(GREETING_S)
            continue
        if case.fault == NO_FAULT or case.stop is Stop.WITHIN_SYNC:
            run.demand("a majority is enough", run.is_served)
        if not run.wait(ELECTION_S, run.is_served):
            continue
        try:
            # With so many payments, a new history outgrows the lost one, and its beginning is compacted away.
            run.pay(120 if case.fault == ROLLBACK and count == majority else 1)
        except NotCommitted, OutcomeUnknown:
            # The node that has just started may reveal a fork before the payment is committed.
            if not run.has_fork():
                raise
    run.cluster.start()


def _judge(run, case, victim):
    run.demand("the cluster recovers", lambda: run.has_fork() or (run.is_served() and run.cluster.is_caught_up()))
    if run.has_fork():
        _judge_fork(run, case)
        return Outcome.FORKED
    outcome = Outcome.HEALED
    if victim.is_corrupt:
        assert "`raftpay node rebuild`" in victim.last_words, victim.last_words
        victim.wipe()
        victim.start()
        outcome = Outcome.REBUILT
    run.pay(1)
    run.demand("all nodes catch up", lambda: run.cluster.is_caught_up() and not victim.is_corrupt)
    for process in run.running:
        count = process.replica.ledger.lookup_accounts(ACCOUNTS[:1])[0].debits_posted
        if count != len(run.paid):
            raise run.trace.violated("no payment is lost", f"{process.name} has {count} of {len(run.paid)}")
    return outcome


def _judge_fork(run, case):
    could_tell = not case.order or "I" in case.order[: case.nodes // 2 + 1]
    if case.fault != ROLLBACK or could_tell:
        raise run.trace.violated("no leader lacks a payment", run.cluster.states())
    run.wait(2 * ELECTION_S)
    if len(run.running) < case.nodes or not all(process.raft.fork for process in run.running):
        raise run.trace.violated("all nodes report a fork", run.cluster.states())
    kept = set()
    for process in run.running:
        replica = process.replica
        replica.machine.on_applied.clear()
        for entry in entries_between(replica.journal, process.raft.applied_index + 1, replica.journal.last_index):
            apply_entry(entry, replica.machine)
        kept |= {found.id for found in replica.ledger.lookup_transfers(run.paid) if found}
    if kept != set(run.paid):
        raise run.trace.violated("no payment is lost", f"the disks have {len(kept)} of {len(run.paid)}")
