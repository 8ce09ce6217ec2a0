"""Rolls back any set of disks of a simulated cluster, each to a moment of its own, and then does what `status` says.

1. All disks and the backup are copied at three moments, with payments, snapshots and a new leader in between.
2. Each node gets one of its copies. The nodes start in some order, and take payments whenever they are willing to.
3. If they stop, the diagnosis must lead to the runbook, whose steps then run on real files.

The ledger must end with every payment that any disk or the backup had. After a recovery the loss must stay open, and a
reader of any side's events must be rewound exactly as far as is needed.
"""

import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass, replace
from enum import Enum
from functools import cache, partial
from itertools import permutations, product
from pathlib import Path
from unittest.mock import patch

from msgspec import structs

from raftpay import Account
from raftpay.config import ClusterConfig, NodeConfig
from raftpay.core.ledger.snapshot.window import WindowSizes
from raftpay.core.replica.losses import losses_of
from raftpay.core.replica.state_machine import LedgerStateMachine
from raftpay.core.storage.directory import IDENTITY_NAME, _encode_identity
from raftpay.errors import ClientError
from raftpay.health.diagnosis import diagnose_cluster
from raftpay.health.observations import ObservedNode
from raftpay.model import Command
from raftpay.recovery.failover.backup_reach import obstacles
from raftpay.recovery.failover.quorum_loss import check_backups, execute_plan
from raftpay.recovery.failover.surviving_disks import survey_disks, surviving_ledger
from raftpay.recovery.reconcile.events import events_since
from raftpay.recovery.reconcile.loss_record import ComparedLoss
from raftpay.recovery.reconcile.old_ledger import Ancestry, old_ledger_in
from raftpay.recovery.reconcile.rollback_plan import make_rollback_plan
from raftpay_lab.sim.scenarios.backup_scenario import BackupScenario
from raftpay_lab.sim.settings import CLUSTER
from raftpay_lab.sim.simulation import without_logs_and_gc
from raftpay_lab.sim.world.node import leader_of
from raftpay_lab.sim.world.node_process import WatchedMachine
from tests.campaigns.disk_faults import simulated
from tests.campaigns.disk_faults.damage import Files
from tests.campaigns.disk_faults.real import write_files
from tests.campaigns.disk_faults.simulated import ACCOUNTS, ELECTION_S, GREETING_S, ForkedInvariants, Run
from tests.recovery.reconcile.parted_ledgers import Live, applied

SIZES = WindowSizes()
SETTINGS = replace(
    simulated.SETTINGS,
    replica=replace(
        simulated.SETTINGS.replica,
        sizes=SIZES,
        journal=replace(simulated.SETTINGS.replica.journal, file_bytes=2048, first_file_bytes=1024),
        snapshots=replace(simulated.SETTINGS.replica.snapshots, log_bytes_max=2048, tail_bytes=0),
    ),
)
# The payments before each moment. A later side is longer than the second copy, and shorter than the third.
PAID_COUNTS = (3, 2, 40)
PAID_LATER = 6
# In this time nodes exchange hellos, and learn what is committed.
MEETING_S = 0.3
AT_ONCE = ()
NOT_STARTED = None
RUNBOOK_SECTIONS = ("The log has forked", "Volumes came back from snapshots")


class Backup(Enum):
    NONE = "no backup"
    CURRENT = "current backup"
    STALLED = "backup up to moment 1"


class Outcome(Enum):
    HEALED = "rollbacks: all nodes caught up with the newest copy"
    FORKED = "rollbacks: the nodes reported a fork, and were recovered"
    BEHIND_BACKUP = "rollbacks: the leader found the backup ahead, and the nodes were recovered"
    LEADERLESS = "rollbacks: the nodes said why none leads, and were recovered"
    UNSTARTED = "rollbacks: the disks were recovered before any node started"


@dataclass(frozen=True)
class Case:
    # The moment of each node's disk, where 2 is the present. With an even number of nodes, the last is a spare.
    moments: tuple[int, ...]
    backup: Backup
    # The nodes' places in `moments`, in the order of their starts; or AT_ONCE or NOT_STARTED.
    order: tuple[int, ...] | None

    def __str__(self):
        order = {AT_ONCE: "at once", NOT_STARTED: "not started"}.get(self.order, self.order)
        return f"rollbacks to {self.moments}, {self.backup.value}, order {order}"


@dataclass(frozen=True)
class Moment:
    time_s: float
    files: dict[str, Files]
    objects: Files
    paid: list[str]
    events: list


def cases(voters) -> Iterator[Case]:
    """Beyond three nodes the voters start by name, which still gives every order of the moments."""
    by_name = tuple(range(voters))
    orders = {voters: [by_name]}
    if voters == 3:
        orders[3] = [*permutations(by_name), AT_ONCE, NOT_STARTED]
        orders[4] = [*((*by_name[:at], 3, *by_name[at:]) for at in range(4)), AT_ONCE]
    for nodes, some in orders.items():
        for moments, backup, order in product(product(range(3), repeat=nodes), Backup, some):
            yield Case(moments, backup, order)


@contextmanager
def cluster(nodes, seed, *, has_backup, now_s=0.0):
    """Its snapshots lack the simulator's additions, so that the real recovery can read them."""
    plain = patch.multiple(WatchedMachine, snapshot=LedgerStateMachine.snapshot, load=LedgerStateMachine.load)
    spares = () if nodes % 2 else (f"n{nodes}",)
    backup = BackupScenario() if has_backup else None
    with without_logs_and_gc(), plain:
        run = Run(
            nodes, seed, now_s=now_s, invariants=ForkedInvariants, settings=SETTINGS, backup=backup, spares=spares
        )
        with closing(run):
            yield run


def begin(run):
    run.cluster.start()
    run.cluster.bootstrap()
    assert run.call("create_accounts", [Account(name, "EUR") for name in ACCOUNTS]).are_ok


def wait_for_backup(run):
    index = run.invariants.commit_max
    run.demand("the backup catches up", lambda: run.backup.shipped_index >= index)


@cache
def moments_of(nodes, has_backup) -> list[Moment]:
    found = []
    with cluster(nodes, 0, has_backup=has_backup) as run:
        begin(run)
        for count in PAID_COUNTS:
            is_last = len(found) == 2
            if is_last:
                leader_of(run.cluster.members).hand_over()
            run.pay(count)
            if has_backup:
                wait_for_backup(run)
            run.wait(0.5)
            events = list(events_since(run.running[0].replica.ledger, 0))
            if is_last:
                # The leader sees the others go, and so remembers what their disks had.
                for member in sorted(run.cluster.members, key=lambda member: member.role == "leader"):
                    run.stop(member, is_clean=False)
                    run.wait(GREETING_S)
            files = {name: member.disk.synced_files() for name, member in run.members.items()}
            found.append(Moment(run.schedule.now_s, files, dict(run.backup.objects), list(run.paid), events))
    return found


@contextmanager
def started(case):
    """Yield the cluster after step 2, how it has fared, and the events that a reader got before the rollback."""
    has_backup = case.backup is not Backup.NONE
    moments = moments_of(len(case.moments), has_backup)
    backed_up = {Backup.NONE: 0, Backup.STALLED: 1, Backup.CURRENT: 2}[case.backup]
    with cluster(len(case.moments), str(case), has_backup=has_backup, now_s=moments[2].time_s + 1.0) as run:
        run.paid += moments[max(backed_up, *case.moments)].paid
        run.backup.objects.update(moments[backed_up].objects)
        for member, at in zip(run.cluster.members, case.moments, strict=True):
            member.disk.put_files(moments[at].files[member.name])
        outcome = Outcome.UNSTARTED if case.order is NOT_STARTED else _start(run, case.order)
        yield run, outcome, moments[max(backed_up, *case.moments)].events


def try_case(case) -> Outcome:
    """Raises ViolationError or AssertionError."""
    with started(case) as (run, outcome, events):
        if outcome is Outcome.HEALED:
            run.pay(1)
            assert all(run.call("lookup_transfers", run.paid)), "no payment is lost"
        else:
            recover(run, events)
        return outcome


def _takes_payments(run):
    return any(one.raft.is_ready and one.node.service.lifecycle.state.value == "live" for one in run.running)


def _start(run, order):
    for count, at in enumerate(order[:-1], 1):
        run.cluster.members[at].start()
        run.wait(MEETING_S)
        if 2 * count >= len(order) and run.wait(ELECTION_S, partial(_takes_payments, run)):
            run.pay(PAID_LATER)
            run.wait(MEETING_S)
    run.cluster.start()
    run.wait(MEETING_S)
    if run.wait(2 * ELECTION_S, lambda: _takes_payments(run) and run.cluster.is_caught_up() and not run.has_fork()):
        return Outcome.HEALED
    return judge_stop(run)


def judge_stop(run):
    findings = _diagnose(run)
    said = " ".join(f"{one.evidence} {one.advice}" for one in findings)
    assert any(section in said for section in RUNBOOK_SECTIONS), f"the advice ends the stop: {said}"
    assert "peer ports" not in said, "the network is not blamed"

    async def try_read():
        with suppress(ClientError):
            return await run.program.client.lookup_transfers(run.paid, deadline_s=0.3)

    assert run.finish(run.program.loop, try_read) is None, "an old copy answers no read"
    assert all(one.node.service.group_commit.refusal for one in run.running if one.raft.is_ready), "nor takes payments"
    kinds = {"log_forked": Outcome.FORKED, "payments_refused": Outcome.BEHIND_BACKUP, "no_quorum": Outcome.LEADERLESS}
    return kinds[findings[0].condition]


def _diagnose(run):
    async def observe(process):
        service = process.node.service
        is_spare = process.name in run.cluster.world.layout.spares
        status = service.reporter.status(service.group_commit.refusal)
        return ObservedNode(name=process.name, is_voter=not is_spare, is_spare=is_spare, status=status)

    nodes = [run.finish(process.loop, partial(observe, process)) for process in run.running]
    return diagnose_cluster(nodes, run.schedule.now_s, grace_s=0).findings


def write_out(run, folder):
    """Make a real directory of each disk and of the backup. Return the backup's URL, if there is one, in a list."""
    for name, member in run.members.items():
        write_files(folder / name, member.disk.files() | {IDENTITY_NAME: _encode_identity(CLUSTER, name)})
    write_files(folder / "backup", run.backup.objects)
    return [(folder / "backup").as_uri()] if run.backup.is_used else []


def recovered(plan, folder):
    node = NodeConfig("new", "127.0.0.1:1", "127.0.0.1:2", folder / "new")
    execute_plan(plan, ClusterConfig(path=folder, cluster_id=CLUSTER, nodes={"new": node}), 0, sizes=SIZES)
    return surviving_ledger(survey_disks([node.data]), SIZES)


def recover(run, events):
    """Do the runbook's steps with the cluster's files. `events` are those that a reader got before the rollback."""
    feeds = [events, *(list(events_since(process.replica.ledger, 0)) for process in run.running)]
    with ExitStack() as opened:
        folder = Path(opened.enter_context(tempfile.TemporaryDirectory()))
        urls = write_out(run, folder)
        plan = make_rollback_plan([folder / name for name in run.members], SIZES, identity=None, backup_urls=urls)
        checks = check_backups(plan, urls, None)
        assert not obstacles(checks), f"the plan can be applied: {checks}"
        new = opened.enter_context(recovered(plan, folder))
        _check_rewind(new, feeds, knows_start=bool(plan.others or plan.backup_source))
        _reconcile(plan, new, run.backup.route.clock_ns())

        assert all(new.replica.ledger.lookup_transfers(run.paid)), "no payment is lost"
        assert new.replica.ledger.lookup_accounts(ACCOUNTS[:1])[0].debits_posted == len(run.paid), "none is doubled"


def _check_rewind(new, feeds, *, knows_start):
    own = list(events_since(new.replica.ledger, 0))
    differing = [mine for feed in feeds for mine, read in zip(own, feed, strict=False) if mine != read]
    shared_count = min((one.sequence - 1 for one in differing), default=len(own)) if knows_start else 0
    (loss,) = new.replica.machine.epoch.lineages(new.founding_id).losses
    assert loss.sequence == shared_count, f"readers rewind to event {shared_count}, not {loss.sequence}"
    assert all(loss.time < one.time for one in differing), "senders repeat from before the fork"


def _reconcile(plan, new, now_ns):
    epoch = structs.replace(new.replica.machine.epoch, is_open=True, tracks_loss=True)
    ancestry = Ancestry(CLUSTER, new.founding_id, [epoch.origin_id], epoch, losses_of(epoch, {}), plan.is_rolled_back)
    live = Live()
    live.ledger = new.replica.ledger
    live.apply = live.ledger.apply
    live.apply(Command(now_ns, []))
    for side in plan.others:
        with old_ledger_in([Path(one.path) for one in side.survivors], ancestry, to_index=None, say=print) as old:
            applied(old.replica.ledger, live, trusts_ids=True)
            assert not ComparedLoss.of(old, ancestry, covers_backup=True).is_complete, "the loss stays open"
