"""Runs `raftpay demo`: starts a cluster, sends a file of sample payments, kills the leader, and checks the ledger.

The demo pays through `raftpay.payment_files`, as `raftpay pay` does, but trusts only the independent checks in
proof.py. It always stops the processes that it started, even after an error. It deletes only files that a demo created.
"""

import contextlib
import datetime
import fcntl
import os
import shutil
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

import msgspec

from raftpay.errors import ConfigError, LocalClusterError, NotCommitted, RaftpayError
from raftpay.local.cluster import LocalCluster
from raftpay.payment_files import Acknowledgement, Noun, PayOptions, Summary, pay_file
from raftpay.payment_files.worker_pool import BATCHES_PER_WORKER
from raftpay_lab.charts.throughput_chart import render
from raftpay_lab.charts.timeline import Ack
from raftpay_lab.demo.failover import FailoverMoments, LeaderKiller
from raftpay_lab.demo.proof import observe, prove, read_payment_file, read_refused
from raftpay_lab.demo.result import DemoObservations, DemoResult, DemoSetting, conclude
from raftpay_lab.sample import SampleOptions, SamplePaths, write_sample

# This file marks a folder as a demo's. A running demo also holds a lock on it.
MARKER_NAME: Final = ".raftpay-demo"
_MARKER_TEXT: Final = "This folder belongs to `raftpay demo`, which clears away what it made here before.\n"
CLUSTER_NAME: Final = "cluster"
RESULT_NAME: Final = "result.json"
PICTURE_NAME: Final = "throughput.svg"
REFUSED_NAME: Final = "refused.csv"
# The names of all files and folders that a demo can create. The next demo in the same folder deletes only these.
MADE: Final = (
    CLUSTER_NAME,
    RESULT_NAME,
    PICTURE_NAME,
    "accounts.csv",
    "payments.csv",
    *(f"{kind}{REFUSED_NAME}{ending}" for kind in ("", "accounts-") for ending in ("", ".partial", ".new")),
)


@contextlib.contextmanager
def locked_folder(folder: Path) -> Iterator[Path]:
    """Create the demo's output folder, or delete an earlier demo's files in it. Lock the folder while the block runs.

    Raises ConfigError if another demo is running there, or if the folder is not empty and no demo created it.
    """
    marker = folder / MARKER_NAME
    try:
        folder.mkdir(parents=True, exist_ok=True)
        if not marker.exists() and any(folder.iterdir()):
            raise ConfigError(
                f"{folder} is not empty, and no demo created it: nothing was touched. Name another with --out"
            )
        handle = os.open(marker, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o644)
    except OSError as error:
        raise ConfigError(f"{folder} cannot be used for the demo: {error.strerror}") from error
    try:
        try:
            fcntl.flock(handle, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError as error:
            raise ConfigError(f"a demo is running in {folder}: wait for it, or name another with --out") from error
        os.truncate(handle, 0)
        os.write(handle, _MARKER_TEXT.encode())
        clear(folder)
        yield folder
    finally:
        os.close(handle)


def clear(folder: Path) -> None:
    """Remove what a demo created in its folder, and nothing else."""
    for name in MADE:
        path = folder / name
        if path.is_dir() and not path.is_symlink():
            shutil.rmtree(path)
        else:
            path.unlink(missing_ok=True)


PAYMENTS_MIN: Final = 300
PAYMENTS_MAX: Final = 5_000_000
# Batches this small are acknowledged every few milliseconds. A longer gap then means an outage, not a slow batch.
_BATCH_MAX: Final = 250
WORKERS_DEFAULT: Final = 2
# One payment in this many is made invalid on purpose, to show that such lines are refused.
_FLAWED_EVERY: Final = 4_321
_FLAWED_MIN: Final = 7
_ACCOUNTS_BATCH: Final = 2_000
_PAY_PATIENCE_S: Final = 20.0
_CHECK_DEADLINE_S: Final = 30.0


@dataclass(frozen=True, slots=True)
class DemoOptions:
    # The output folder, which must be new, empty or from an earlier demo.
    out: Path
    payments: int = 100_000
    # The size of the cluster, either 3 or 5.
    nodes: int = 3
    seed: int = 1
    accounts: int = 10_000
    workers: int = WORKERS_DEFAULT
    # If true, the nodes' data is kept for inspection. Their logs are always kept.
    is_kept: bool = False

    @property
    def flawed(self) -> int:
        """Return how many of the payments are made invalid on purpose."""
        return max(_FLAWED_MIN, self.payments // _FLAWED_EVERY)

    @property
    def batch(self) -> int:
        """Return the number of payments per request.

        The leader is killed after one third of the file and restarted after two, so less than a third may be in flight.
        """
        return max(1, min(_BATCH_MAX, self.payments // 3 // (self.workers * BATCHES_PER_WORKER + 1)))


@dataclass(frozen=True, slots=True)
class DemoListener:
    """Callbacks through which the demo reports its progress."""

    say: Callable[[str], None]
    # A function that is called with the number of payments answered so far, and the total number of payments.
    paid: Callable[[int, int], None]


@dataclass(slots=True)
class _AckCollector:
    """Records each acknowledged batch, and reports the running total to the LeaderKiller and the DemoListener."""

    # The number of payments in the file.
    total: int
    failover: LeaderKiller
    listener: DemoListener
    answered: int = 0
    seen: list[Ack] = field(default_factory=list)

    def on_acknowledged(self, answer: Acknowledgement) -> None:
        self.seen.append(Ack(time.monotonic(), answer.lines, answer.latency_s))
        self.answered += answer.lines
        self.failover.acknowledged(self.answered)
        self.listener.paid(self.answered, self.total)


def run_demo(options: DemoOptions, listener: DemoListener) -> DemoResult:
    """Run the whole demo, write its result and chart to the output folder, and return the result.

    A ConfigError means that no node was started. On any other RaftpayError, `listener` is told where the logs are.
    """
    with locked_folder(options.out) as folder:
        listener.say(f"making {options.accounts:,} accounts and {options.payments:,} payments (seed {options.seed})")
        sample_options = SampleOptions(options.accounts, options.payments, options.seed, options.flawed)
        sample = write_sample(folder, sample_options)
        try:
            result = _run_on_cluster(options, listener, sample, folder / CLUSTER_NAME)
        except RaftpayError:
            logs = ", ".join(str(log) for log in sorted((folder / CLUSTER_NAME).glob("*.log")))
            listener.say(f"the nodes' logs: {logs or 'none'}")
            raise
        (folder / RESULT_NAME).write_bytes(msgspec.json.format(msgspec.json.encode(result), indent=2) + b"\n")
        (folder / PICTURE_NAME).write_text(render_chart(result), encoding="utf-8")
        if result.is_good and not options.is_kept:
            _remove_data(folder / CLUSTER_NAME)
        return result


def render_chart(result: DemoResult) -> str:
    """Return the demo's throughput chart as the text of an SVG file."""
    count = result.setting.payments
    gap = result.longest_gap_ms
    overall = result.payments_per_s.overall or 0.0
    verdict = "ledger balanced · digests equal" if result.is_good else "CHECKS FAILED"
    return render(
        result.throughput,
        result.marks,
        result.failover.silence,
        title=f"The leader is killed while {count:,} payments are made",
        subtitle=f"raftpay, {result.setting.nodes} nodes · {overall:,.0f} payments/s · longest gap "
        f"{'-' if gap is None else f'{gap:.0f} ms'} · lost {result.lost} · doubled {result.doubled} · {verdict}",
    )


def _run_on_cluster(options: DemoOptions, listener: DemoListener, sample: SamplePaths, directory: Path) -> DemoResult:
    """Start a cluster in `directory`, pay the sample while its leader is killed, check the ledger, and stop it."""
    began_at = datetime.datetime.now(tz=datetime.UTC).isoformat(timespec="seconds")
    listener.say(f"starting {options.nodes} nodes in {directory}")
    with LocalCluster(directory, nodes=options.nodes) as cluster:
        leader = cluster.wait_ready()
        listener.say(f"{leader} leads; opening {options.accounts:,} accounts")
        _open_accounts(options, cluster, sample)
        listener.say(f"paying {sample.payments} with {options.workers} workers, {options.batch} payments a request")
        ack_collector, moments, summary = _pay(options, listener, cluster, sample)
        listener.say("all answered; checking the ledger against the file")
        payment_file = read_payment_file(sample.accounts, sample.payments)
        addresses = {name: cluster.address(name) for name in cluster.names}
        # Scan the ledger of the node that was killed, because that node is the most likely to be wrong.
        observed = observe(addresses, payment_file.ids, asked=moments.killed, deadline_s=_CHECK_DEADLINE_S)
        proof = prove(payment_file, read_refused(summary.report), observed, flawed_count=options.flawed)
        listener.say("stopping the nodes")
    processors = os.cpu_count() or 1
    setting = DemoSetting(
        nodes=options.nodes,
        payments=options.payments,
        accounts=options.accounts,
        seed=options.seed,
        workers=options.workers,
        batch=options.batch,
        processors=processors,
    )
    observations = DemoObservations(
        setting, began_at, ack_collector.seen, moments, summary.rejected, options.flawed, cluster.timeline()
    )
    return conclude(observations, proof, observed.ledger_check)


def _open_accounts(options: DemoOptions, cluster: LocalCluster, sample: SamplePaths) -> None:
    report = sample.accounts.with_name(f"accounts-{REFUSED_NAME}")
    pay_options = PayOptions(sample.accounts, cluster.addresses, Noun.ACCOUNTS, batch=_ACCOUNTS_BATCH, report=report)
    opened = pay_file(pay_options)
    if opened.created != options.accounts:
        raise LocalClusterError(
            f"{opened.created} of {options.accounts} accounts were opened ({opened.ending} {opened.trouble})".rstrip()
        )


def _pay(
    options: DemoOptions, listener: DemoListener, cluster: LocalCluster, sample: SamplePaths
) -> tuple[_AckCollector, FailoverMoments, Summary]:
    """Send the payment file while the leader is killed and restarted. Return once both activities have finished."""
    failover = LeaderKiller(cluster, kill_at=options.payments // 3, start_at=options.payments * 2 // 3)
    ack_collector = _AckCollector(options.payments, failover, listener)
    pay_options = PayOptions(
        sample.payments,
        cluster.addresses,
        workers=options.workers,
        batch=options.batch,
        patience_s=_PAY_PATIENCE_S,
        report=sample.payments.with_name(REFUSED_NAME),
        # Some of the flawed payments are malformed lines, and by default those keep the whole file from being sent.
        skips_malformed=True,
    )
    with ThreadPoolExecutor(max_workers=1, thread_name_prefix="raftpay-failover") as thread:
        try:
            # Start the thread inside the `try`, so that `finally` stops it even if Ctrl-C interrupts `submit`.
            failover_future = thread.submit(failover.run)
            summary = pay_file(pay_options, on_acknowledged=ack_collector.on_acknowledged, on_notice=listener.say)
            if summary.ending != "done":
                if failover_future.done():
                    # If the failover thread failed, raise its error, which is the likely reason that paying stopped.
                    failover_future.result()
                raise NotCommitted(f"only {summary.lines} of {options.payments} lines were answered: {summary.trouble}")
            return ack_collector, failover_future.result(), summary
        finally:
            failover.abandon()


def _remove_data(directory: Path) -> None:
    """Delete the nodes' data, which takes the most space; logs and configuration stay."""
    for path in directory.iterdir():
        if path.is_dir():
            shutil.rmtree(path)
