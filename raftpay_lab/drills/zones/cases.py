"""Loses each zone in turn while a Python and an HTTP caller pay, and then checks the ledger and the webhooks.

`drill_zones` is the body of `raftpay drill zones`. A *case* is one fault of one zone, with the backup target (the
*store*) either reachable or away. The `Placement` is the running system: five nodes in three zones, with gateways and
relays.
"""

import time
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import dataclass
from itertools import product
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from raftpay_lab.charts.timeline import Ack, TimeSpan, pace
from raftpay_lab.drills.cluster_loss import nodes_of
from raftpay_lab.drills.load import Payers
from raftpay_lab.drills.report import DrillLog, PaymentSums, WebhookCounts, ZoneCase, payments
from raftpay_lab.drills.system.receiver import WebhookReceiver, serving
from raftpay_lab.drills.system.sites import wait_until
from raftpay_lab.drills.verification import DrillFinding, finding, ledger_size, too_many, verify_ledger
from raftpay_lab.drills.zones.callers import TASKS, HttpCaller, TimedCaller
from raftpay_lab.drills.zones.distance import measure_distance
from raftpay_lab.drills.zones.placement import Placement, RoundTrips, running_placement

# The callers pay for this long after a zone is back, before the next fault.
_CALM_S: Final = 1.0


@dataclass(frozen=True, slots=True, kw_only=True)
class ZonesOptions:
    # The names of the zones to strike, and the keys of ZONE_FAULTS to strike each with.
    zones: Sequence[str]
    faults: Sequence[str]
    # Whether the backup store is away during a fault. With both values, each fault strikes twice.
    stores_away: Sequence[bool]
    # How long each fault lasts at least.
    fault_s: float
    round_trips: RoundTrips
    # How many times the healthy cluster is measured with and without delays. With 0, it is not measured.
    turns: int
    # The s3:// URL of the backup, or "" for a folder.
    bucket: str


def drill_zones(options: ZonesOptions, folder: Path, drill_log: DrillLog, say: Callable[[str], None]) -> None:
    """Measure what the delays between the zones cost, run every case, and check the ledger and the webhooks."""
    receiver = WebhookReceiver()
    with serving(receiver) as url, running_placement(folder, options.round_trips, options.bucket) as placement:
        drill_log.cluster_id = placement.cluster.config.cluster_id
        drill_log.target = placement.store.url
        if options.turns:
            say("measuring the healthy cluster with and without delays")
            drill_log.distance = measure_distance(placement, options.turns)
        placement.links.switch(is_delayed=True)
        placement.start_programs(url, receiver.secret)
        addresses = placement.cluster.addresses
        with (
            TimedCaller(addresses) as python_caller,
            HttpCaller(addresses, placement.gateways) as http_caller,
        ):
            rehearsal = _Rehearsal(placement, python_caller, http_caller, options.fault_s)
            try:
                rehearsal.settle_and_pay()
                for zone, fault, is_store_away in product(options.zones, options.faults, options.stores_away):
                    say(f"{zone}: {fault}{', and the store is away' * is_store_away}")
                    drill_log.zone_cases.append(rehearsal.strike(zone, fault, is_store_away=is_store_away))
                python_caller.finish()
                http_caller.finish()
            finally:
                drill_log.acks = python_caller.acks + http_caller.acks
        callers = {"Python": python_caller, "HTTP": http_caller}
        _check_ledger(placement, callers, drill_log)
        _check_webhooks(receiver, callers.values(), drill_log)


class _Rehearsal:
    """Strikes the zones while both callers pay, and times the callers."""

    def __init__(self, placement: Placement, python: Payers, http: Payers, fault_s: float) -> None:
        self._placement = placement
        self._python = python
        self._http = http
        self._fault_s = fault_s

    def settle_and_pay(self) -> None:
        """Wait until all processes are healthy and the main zone leads, and then let the callers pay for a moment."""
        self._placement.settle()
        self._pay(_CALM_S)

    def _pay(self, seconds: float) -> None:
        """Let the callers pay for at least this long, and until each has an answer to a call from the second half."""
        callers = (self._python, self._http)
        time.sleep(seconds / 2)
        # A caller has at most TASKS calls open, so one of its next TASKS + 1 answers is for a call that starts later.
        targets = [caller.answered + TASKS + 1 for caller in callers]
        time.sleep(seconds / 2)
        for caller, target in zip(callers, targets, strict=True):
            caller.wait_for_more(target - caller.answered)

    def strike(self, zone: str, fault: str, *, is_store_away: bool) -> ZoneCase:
        """Run one case: inject the fault, repair it, and return how long the callers waited during and after it."""
        placement = self._placement
        struck_at = time.monotonic()
        with placement.store.away() if is_store_away else nullcontext(), placement.struck(zone, fault):
            self._pay(self._fault_s)
            lasted = TimeSpan(struck_at, time.monotonic())
        self.settle_and_pay()
        recovery_span = TimeSpan(lasted.end_s, time.monotonic())
        second_half = TimeSpan(lasted.end_s - lasted.length_s / 2, lasted.end_s)
        return ZoneCase(
            zone=zone,
            kind=fault,
            is_store_away=is_store_away,
            lasted=lasted,
            python_wait_s=longest_wait_s(self._python.acks, lasted),
            http_wait_s=longest_wait_s(self._http.acks, lasted),
            during_ms=pace(self._python.acks, second_half).p50_ms,
            return_wait_s=longest_wait_s(self._python.acks + self._http.acks, recovery_span),
        )


def longest_wait_s(acks: Sequence[Ack], span: TimeSpan) -> float:
    """Return the longest latency of the calls that were open at some time within `span`."""
    return max(
        (ack.latency_s for ack in acks if ack.at_s > span.start_s and ack.at_s - ack.latency_s < span.end_s),
        default=0.0,
    )


def _check_ledger(placement: Placement, callers: Mapping[str, Payers], drill_log: DrillLog) -> None:
    """Verify each caller's payments on every node, and charge each lost one to the first fault that ended after it."""
    cluster = placement.cluster
    lost_at = []
    # The times of acknowledgements are wall-clock times, while those of the cases are monotonic.
    wall_ahead_s = time.time() - time.monotonic()
    for name, caller in callers.items():
        verdict = verify_ledger(nodes_of(cluster), caller)
        drill_log.findings += [replace(check, claim=f"{name}: {check.claim}") for check in verdict.findings]
        if verdict.missing:
            lost = payments(caller, verdict.missing)
            total = drill_log.lost.sums.get(caller.currency, 0) + lost.sums[caller.currency]
            drill_log.lost = PaymentSums(drill_log.lost.count + lost.count, {caller.currency: total})
            lost_at += [(caller.acknowledged_at(number) or 0) / 1e9 - wall_ahead_s for number in verdict.missing]
    drill_log.zone_cases = charge_losses(drill_log.zone_cases, lost_at)
    drill_log.lost_age_s = max(case.lost_age_s or 0.0 for case in drill_log.zone_cases)
    drill_log.ledger = ledger_size(cluster.addresses[0])


def charge_losses(cases: Sequence[ZoneCase], lost_at: Sequence[float]) -> list[ZoneCase]:
    """Return the cases with their losses. `lost_at` has the time at which each lost payment was acknowledged.

    A lost payment belongs to the first case that ended after it was acknowledged, or else to the last case.
    """
    charged = []
    for case in cases:
        case_losses = [at_s for at_s in lost_at if at_s <= case.lasted.end_s or case is cases[-1]]
        lost_at = [at_s for at_s in lost_at if at_s > case.lasted.end_s]
        # This is how long before the fault the oldest lost payment was acknowledged, or 0 if none was before it.
        age_s = max([0.0, *(case.lasted.start_s - at_s for at_s in case_losses)])
        charged.append(replace(case, lost=len(case_losses), lost_age_s=age_s))
    return charged


def _check_webhooks(receiver: WebhookReceiver, callers: Collection[Payers], drill_log: DrillLog) -> None:
    paid = {caller.transfer(number).id for caller in callers for number in caller.acknowledged()}
    booked: list[str] = []
    # A relay that is only behind has lost nothing, so wait for as long as more webhooks come.
    while not paid.issubset(booked) and wait_until(lambda: len(receiver.bookings) > len(booked)):  # noqa: B023  used at once
        booked = [booking.id for booking in receiver.bookings]
    drill_log.webhooks, findings = webhook_findings(paid, booked, repeat_count=receiver.repeat_count)
    drill_log.findings += findings


def webhook_findings(
    paid: set[str], booked: Sequence[str], *, repeat_count: int
) -> tuple[WebhookCounts, list[DrillFinding]]:
    """Compare the ids of the acknowledged payments with those that the receiver has booked."""
    lost = sorted(paid.difference(booked))
    doubled = too_many(booked, paid)
    counts = WebhookCounts(received=len(booked), lost=len(lost), doubled=len(doubled), repeated=repeat_count)
    repeated = f"{repeat_count:,} came again with the same id, as at-least-once delivery allows"
    return counts, [
        finding("every payment has its webhook", lost, f"{len(paid):,} payments", "lost"),
        finding("no payment has two", doubled, repeated, "doubled"),
    ]
