"""Runs the checked load of `raftpay local load`, during which a tester may do anything to the local cluster.

This is a drill in which a person injects the faults. So it repairs nothing, and at the end it checks the nodes that
can answer, and names the others.
"""

import contextlib
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from raftpay.admin.probe import ask_all, is_serving
from raftpay.config import ClusterConfig
from raftpay.errors import LocalClusterError, RaftpayError
from raftpay.local.cluster import NodeState
from raftpay.local.control import ControlRequest, send
from raftpay.local.timeline import ClusterEvent, TimelineReader, record_action
from raftpay_lab.charts.timeline import Ack
from raftpay_lab.drills.load import Payers
from raftpay_lab.drills.report import NOT_CHECKED, DrillLog, payments
from raftpay_lab.drills.verification import DrillFinding, ledger_size, verify_ledger

# The load remembers every answer, and its payments stay in the ledger, so it ends by itself after this many.
PAYMENTS_MAX: Final = 1_000_000
# The report keeps only this many of the latest events.
EVENTS_MAX: Final = 5_000
# ISO 4217 reserves XTS for tests, so the load does not change the totals of real currencies.
_CURRENCY: Final = "XTS"
_POLL_S: Final = 0.2


@dataclass(frozen=True, slots=True)
class LocalLoadOptions:
    directory: Path
    config: ClusterConfig
    per_s: int
    # How long the load lasts, or infinity to wait for Ctrl-C.
    seconds: float
    # How long to wait at the end for the last answers, and then again for nodes that are catching up.
    deadline_s: float


class LocalLoad:
    """Sends payments, collects the cluster's events, and finally checks the ledger. Results go into `drill_log`."""

    def __init__(
        self,
        options: LocalLoadOptions,
        drill_log: DrillLog,
        *,
        say: Callable[[str], None],
        on_event: Callable[[ClusterEvent], None],
    ) -> None:
        self._options = options
        self._drill_log = drill_log
        self._say = say
        self._on_event = on_event
        self._addresses = {node.name: node.client for node in options.config.nodes.values()}
        self._timeline = TimelineReader(options.directory, self._addresses)
        # Use one paying task per payment a second, so that the rate holds even if each payment takes a whole second.
        self._payers = Payers(
            self._addresses.values(),
            currency=_CURRENCY,
            per_s=options.per_s,
            tasks=options.per_s,
            batch=1,
            certificate=options.config.certificate,
        )

    def run(self) -> None:
        """Pay until the time is up or until KeyboardInterrupt, and then check the ledger."""
        drill_log = self._drill_log
        payers = self._payers
        record_action(self._options.directory, "load started")
        self._timeline.read()  # Discard the events from before the load started.
        drill_log.acks = payers.acks
        with payers:
            with contextlib.suppress(KeyboardInterrupt):
                self._show_events_until(lambda: payers.has_ended or payers.sent >= PAYMENTS_MAX, self._options.seconds)
            payers.stop()
            try:
                self._check_ledger()
            except RaftpayError as error:
                drill_log.findings.append(DrillFinding(NOT_CHECKED, is_good=False, found=str(error)))
                # An empty acknowledgement makes the report count the final silence as an outage too.
                payers.acks.append(Ack(time.monotonic(), 0, 0.0))
        self._read_timeline()
        record_action(self._options.directory, "load stopped")

    def _show_events_until(self, is_done: Callable[[], bool], seconds: float) -> None:
        """Keep passing on the cluster's events until `is_done` returns true, but for at most `seconds`."""
        end_s = time.monotonic() + seconds
        while not is_done() and time.monotonic() < end_s:
            time.sleep(_POLL_S)
            self._read_timeline()

    def _read_timeline(self) -> None:
        events = self._timeline.read()
        self._drill_log.events = [*self._drill_log.events, *events][-EVENTS_MAX:]
        for event in events:
            self._on_event(event)

    def _check_ledger(self) -> None:
        """Check the payments on every up-to-date node. Raises RaftpayError if no node is up to date."""
        drill_log = self._drill_log
        payers = self._payers
        deadline_s = self._options.deadline_s
        self._say(f"The load has ended; waiting up to {deadline_s:g} s for the last answers and the nodes")
        self._show_events_until(lambda: payers.has_ended, deadline_s)
        payers.check()  # This raises the error that ended the load, if there is one.
        # If all payments were answered, wait until every running node has caught up too.
        self._show_events_until(
            lambda: self._running_nodes() <= self._up_to_date_nodes().keys(), deadline_s if payers.has_ended else 0
        )
        nodes = self._up_to_date_nodes()
        if not (payers.has_ended and payers.answered and nodes):
            raise LocalClusterError(
                f"the cluster took no payments at the end; {len(payers.open()):,} have no answer. Before a load ends, "
                "start a majority of the nodes and run `raftpay local heal`"
            )
        certificate = self._options.config.certificate
        verdict = verify_ledger(nodes, payers, certificate=certificate)
        drill_log.findings += verdict.findings
        drill_log.unchecked = [name for name in self._addresses if name not in nodes]
        drill_log.lost = payments(payers, verdict.missing)
        drill_log.ledger = ledger_size(next(iter(nodes.values())), certificate)

    def _running_nodes(self) -> set[str]:
        nodes = send(self._options.directory, ControlRequest("list")).nodes
        return {node.name for node in nodes if node.state == NodeState.RUNNING}

    def _up_to_date_nodes(self) -> dict[str, str]:
        """Return the addresses of the nodes that answer a linearizable read, and so have applied every payment."""
        certificate = self._options.config.certificate
        serving = ask_all(self._addresses, lambda address: is_serving(address, certificate=certificate))
        return {name: address for name, address in self._addresses.items() if serving[name]}
