"""Upgrades and rolls back real nodes of the last release and of the present code, while faults strike.

    python -m tests.campaigns.releases.upgrade_under_faults --seed 7 --minutes 10

Each round injects one fault, changes the release of some nodes while the fault lasts, repairs it, and compares the
nodes. One node stays on the last release, because upgrading it would end the way back. Clients and gateways of both
releases pay and read throughout. A standby follows, and changes its release in each round too. At the end each release
restores the backup. The seed determines the faults and the changes, but not their timing. The last line of the output
is an UpgradeReport.
"""

import argparse
import contextlib
import random
import re
import shutil
import sys
import tempfile
import time
from collections.abc import Iterator
from enum import Enum
from pathlib import Path
from typing import Final

import msgspec

from raftpay import Client, NotCommitted, RaftpayError
from raftpay.admin.check import ClusterCheck, check_ledgers
from raftpay.admin.probe import catch_up_problem
from raftpay.local.cluster import NodeState
from raftpay_lab.drills.call_history import verify_history
from raftpay_lab.drills.caller_processes import CallerProcesses
from raftpay_lab.drills.callers import PaymentCall, ReadCall
from raftpay_lab.drills.cluster_loss import nodes_of
from raftpay_lab.drills.load import Payers
from raftpay_lab.drills.verification import verify_ledger
from tests.campaigns.releases.customers import Customers
from tests.campaigns.releases.operations import RESULTS, bootstrap, wait_backed_up, wait_sealed
from tests.releases.table import DEADLINE_S, LAST, PRESENT, Code, Nodes, compile_once

FAULTS: Final = ("kill", "blackout", "pause", "partition", "wipe")
# More than one table file holds.
CUSTOMERS: Final = 66_000
_PAYMENTS_PER_S: Final = 500
_PAID_BETWEEN_ROUNDS: Final = 200
# Some faults end before an election, and others after it.
_LASTS_S: Final = (0.2, 2.5)
# A node takes a snapshot about every ten seconds, and a wiped one must fetch one.
_SETTINGS: Final = "[journal]\nsegment_bytes = 1048576\n[snapshot]\nlog_bytes_max = 1048576\ntail_bytes = 262144\n"
_ERROR_LINE: Final = re.compile(r"^\S+ (?:ERROR|CRITICAL) .*", re.MULTILINE)


class Stage(Enum):
    OLD = "the old release"
    NEW = "the present code"


class UpgradeReport(msgspec.Struct, kw_only=True):
    """upgrades: changes from the old release. rollbacks: changes back.

    is_compiled: whether both releases ran with their compiled ledgers.
    operations_checked: the calls whose history is linearizable. payments: further ones, which every node has once.
    """

    seed: int
    is_good: bool = False
    failures: list[str] = []
    release: str = LAST.version
    is_compiled: bool = False
    seconds: int = 0
    faults: int = 0
    upgrades: int = 0
    rollbacks: int = 0
    operations_checked: int = 0
    payments: int = 0
    accounts: int = 0


def say(text: str) -> None:
    sys.stdout.write(text + "\n")
    sys.stdout.flush()


class MixedCluster:
    """Injects faults into nodes that begin with the old release, changes their releases, and counts that."""

    def __init__(self, nodes: Nodes, old: Code, new: Code, report: UpgradeReport) -> None:
        self._nodes = nodes
        self._old = old
        self._new = new
        self._report = report
        self._rng = random.Random(report.seed)
        self._stages = dict.fromkeys(nodes.names, Stage.OLD)

    def change_under(self, fault: str) -> None:
        """Inject a fault, change the release of one or two nodes, and repair the fault."""
        nodes, rng = self._nodes, self._rng
        victim = rng.choice([rng.choice(nodes.names), nodes.wait_leader(timeout_s=DEADLINE_S)])
        say(f"{fault}: {'all nodes' if fault == 'blackout' else victim}")
        self._inject(fault, victim)
        for name in rng.sample(nodes.names[:-1], rng.randint(1, 2)):
            stage = Stage.NEW if self._stages[name] is Stage.OLD else Stage.OLD
            self.change(name, stage, is_killed=rng.random() < 0.5)
            if rng.random() < 0.25:
                # The release may be reading what the other one wrote, or writing its first files.
                time.sleep(rng.uniform(*_LASTS_S))
                nodes.kill(name)
                self._start(name)
            nodes.wait_answer(name, timeout_s=DEADLINE_S)
        time.sleep(rng.uniform(*_LASTS_S))
        self._repair()
        self._report.faults += 1

    def change(self, name: str, stage: Stage, *, is_killed: bool) -> None:
        """Restart a node at this stage. A node that is stopped may take a last snapshot, unlike a killed one."""
        say(f"    {name} goes from {self._stages[name].value} to {stage.value}")
        state = self._nodes.state(name)
        assert state is not NodeState.DIED, self._nodes.describe_death(name)
        if state is NodeState.RUNNING and not is_killed:
            self._nodes.stop_node(name)
        elif state in (NodeState.RUNNING, NodeState.PAUSED):
            self._nodes.kill(name)
        self._report.upgrades += self._stages[name] is Stage.OLD
        self._report.rollbacks += stage is Stage.OLD
        self._stages[name] = stage
        self._start(name)

    def wait_whole(self) -> None:
        """Wait until every node votes and has the whole ledger, so that the next fault may be a wipe."""
        for name, address in nodes_of(self._nodes).items():
            self._nodes.wait(
                lambda: not catch_up_problem(address, timeout_s=5.0) or None,  # noqa: B023 - called at once
                DEADLINE_S,
                f"{name} has not caught up",
                pause_s=0.2,
            )

    def _start(self, name: str) -> None:
        self._nodes.run(self._old if self._stages[name] is Stage.OLD else self._new, name)

    def _inject(self, fault: str, victim: str) -> None:
        match fault:
            case "kill":
                self._nodes.kill(victim)
            case "blackout":
                for name in self._nodes.names:
                    self._nodes.kill(name)
            case "pause":
                self._nodes.pause(victim)
            case "partition":
                self._nodes.cut(victim, one_way=self._rng.choice([None, None, "in", "out"]))
            case "wipe":
                self._nodes.wipe(victim, force=True)

    def _repair(self) -> None:
        self._nodes.heal()
        for name in self._nodes.names:
            if self._nodes.state(name) is NodeState.PAUSED:
                self._nodes.resume(name)
            elif self._nodes.state(name) is NodeState.KILLED:
                self._start(name)
        self.wait_whole()


def check_alike(nodes: Nodes, customers: Customers) -> None:
    """Check that the nodes have the same ledger, and that none has logged an error, such as damage that it repaired."""

    def try_compare() -> ClusterCheck | None:
        # On a busy machine, a node may need longer for its digest than `check_ledgers` waits for one answer.
        with contextlib.suppress(NotCommitted):
            found = check_ledgers(nodes_of(nodes), deadline_s=DEADLINE_S)
            return None if found.unreachable else found
        return None

    compared = nodes.wait(try_compare, 2 * DEADLINE_S, "the nodes have not given their digests of one log entry")
    assert compared.has_equal_digests, f"the digests differ: {compared.digests}"
    for name, address in nodes_of(nodes).items():
        customers.check_changed(name, address)
        error = _ERROR_LINE.search(nodes.log_path(name).read_text())
        assert error is None, f"{name} has logged {error[0]}"


def check_everything(nodes: Nodes, payers: Payers, customers: Customers, calls: list[PaymentCall | ReadCall]) -> None:
    check_alike(nodes, customers)
    findings = verify_ledger(nodes_of(nodes), payers).findings
    findings.append(verify_history(calls, nodes.addresses).finding)
    failed = [f"{one.claim}: {one.found}" for one in findings if not one.is_good]
    assert not failed, f"in {nodes.directory.name}: {'; '.join(failed)}"
    for name, address in nodes_of(nodes).items():
        customers.check_all(f"{name} of {nodes.directory.name}", address)


def check_followed(nodes: Nodes, standby: Nodes) -> None:
    def totals_of(cluster: Nodes) -> object:
        with Client(cluster.addresses, deadline_s=DEADLINE_S, read="local") as client:
            return client.trial_balance().totals

    standby.wait(lambda: totals_of(standby) == totals_of(nodes) or None, DEADLINE_S, "the standby lags", pause_s=1)


def continue_payments(nodes: Nodes, code: Code, round_number: int) -> None:
    """Capture, void, refund and repeat the payments of the round before, and make those for the next one."""
    results, _ = code.run(nodes.directory, ["go_on", f"{round_number - 1}-"], ["pay_kinds", f"{round_number}-"])
    # The client may have had to send them twice.
    repeated = ["exists" if result in ("created", "exists") else "id_already_failed" for result in RESULTS]
    is_right = all(found in allowed for found, *allowed in zip(results, RESULTS, repeated, strict=True))
    assert is_right, f"the payments of round {round_number} have the results {results}, expected {RESULTS}"


@contextlib.contextmanager
def nodes_in(folder: Path, settings: str = "") -> Iterator[Nodes]:
    nodes = Nodes(folder, settings)
    try:
        yield nodes
    finally:
        nodes.kill_all()


def faults_until(end_s: float, rng: random.Random, report: UpgradeReport) -> Iterator[str]:
    """Yield the fault of each round. However short the run, each fault and each kind of change occurs."""
    while True:
        for fault in rng.sample(FAULTS, len(FAULTS)):
            has_all = report.faults >= len(FAULTS) and report.rollbacks
            if has_all and time.monotonic() >= end_s:
                return
            yield fault


def upgrade_under_faults(folder: Path, minutes: float, report: UpgradeReport) -> None:
    """Run the rounds and all checks. Raises AssertionError or RaftpayError for the first that fails."""
    rng = random.Random(f"rounds {report.seed}")
    old = compile_once(LAST)
    new = PRESENT
    report.is_compiled = all(code.run(folder, ["is_compiled"]) == [True] for code in (old, new))
    (folder / "backup").mkdir()
    target = (folder / "backup").as_uri()
    with contextlib.ExitStack() as running:
        nodes = running.enter_context(nodes_in(folder / "ledger", f'[backup]\ntarget = "{target}"\n{_SETTINGS}'))
        bootstrap(LAST, old, nodes)
        customers = Customers(running.enter_context(Client(nodes.addresses, deadline_s=DEADLINE_S)))
        customers.open(CUSTOMERS)
        old.run(nodes.directory, ["pay_kinds", "0-"], ["pay_bulk"])
        wait_sealed(nodes)
        wait_backed_up(nodes)
        standby = running.enter_context(nodes_in(folder / "standby", f'[standby]\nsource = "{target}"\n'))
        old.run(standby.directory, ["must", f"restore --from {target}"])
        standby.run(old)
        callers = running.enter_context(CallerProcesses(nodes))
        callers.start("old-callers", old.environment)
        callers.start("new-callers", new.environment)
        payers = running.enter_context(Payers(nodes.addresses, per_s=_PAYMENTS_PER_S))
        cluster = MixedCluster(nodes, old, new, report)
        cluster.wait_whole()
        for fault in faults_until(time.monotonic() + 60 * minutes, rng, report):
            customers.change_some(rng)
            follower = rng.choice(standby.names)
            standby.stop_node(follower)
            standby.run(rng.choice([old, new]), follower)
            cluster.change_under(fault)
            payers.wait_for_more(_PAID_BETWEEN_ROUNDS)
            continue_payments(nodes, rng.choice([old, new]), report.faults)
            check_alike(nodes, customers)
        payers.finish()
        callers.finish()
        calls = callers.calls()
        say("checking every node")
        check_everything(nodes, payers, customers, calls)
        check_followed(nodes, standby)
        assert any(nodes.directory.glob("*/tables/*.details")), "no node has accounts in a table file"
        new.run(nodes.directory, ["must", f"check --deep --data {rng.choice(nodes.names)}"])
        wait_backed_up(nodes)
    for name, code in (("old", old), ("new", new)):
        say(f"restoring the backup with the {name} code")
        with nodes_in(folder / f"restored-by-{name}") as restored:
            code.run(restored.directory, ["must", f"backup verify --all --from {target}", f"restore --from {target}"])
            restored.run(code)
            code.run(restored.directory, ["must", "open --yes"])
            check_everything(restored, payers, customers, calls)
    report.operations_checked = len(calls)
    report.payments = payers.sent
    report.accounts = len(customers)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seed", type=int, default=random.randrange(10**6), help="default: a new one")
    parser.add_argument("--minutes", type=float, default=10.0, help="how long the rounds go on; default: 10")
    options = parser.parse_args()
    report = UpgradeReport(seed=options.seed)
    folder = Path(tempfile.mkdtemp(prefix="raftpay-upgrade-"))
    say(f"seed {report.seed}; the data and logs are in {folder}, and stay there after a failure")
    began_s = time.monotonic()
    try:
        upgrade_under_faults(folder, options.minutes, report)
    except (AssertionError, RaftpayError) as error:
        report.failures.append(f"{type(error).__name__}: {error}")
    else:
        report.is_good = True
        shutil.rmtree(folder)
    report.seconds = round(time.monotonic() - began_s)
    say(msgspec.json.encode(report).decode())
    return 0 if report.is_good else 1


if __name__ == "__main__":
    sys.exit(main())
