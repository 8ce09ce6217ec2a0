"""The drill of three distant sites: its links, its arithmetic, and a short run."""

import socket
import time
from contextlib import closing
from pathlib import Path

from msgspec.structs import replace

from raftpay.local.ports import LOOPBACK, free_ports
from raftpay_lab.charts.timeline import Ack, TimeSpan
from raftpay_lab.drills.report import DistanceCost, DrillLog, WebhookCounts, ZoneCase, conclude
from raftpay_lab.drills.report_page import lost_count, placement_summary, render_page, zone_row
from raftpay_lab.drills.zones.cases import charge_losses, longest_wait_s, webhook_findings
from raftpay_lab.drills.zones.links import CLIENTS, DelayedLinks, ProxiedPort
from tests.lab.drills.commands import drill

SILENT = ZoneCase(
    zone="main",
    kind="silence",
    is_store_away=True,
    lasted=TimeSpan(10, 13),
    python_wait_s=0.6,
    http_wait_s=0.8,
    during_ms=32.0,
    return_wait_s=0.1,
)
FAR = replace(SILENT, zone="far", kind="kill", lasted=TimeSpan(20, 23), python_wait_s=0.01, http_wait_s=0.02)


def test_a_link_delays_both_ways_in_order_and_passes_the_end_on(processes) -> None:
    address = (LOOPBACK, free_ports(1)[0])
    with socket.create_server((LOOPBACK, 0)) as server:
        port = ProxiedPort(f"{LOOPBACK}:{address[1]}", f"{LOOPBACK}:{server.getsockname()[1]}", {CLIENTS: 0.1})
        with closing(DelayedLinks([port])) as links, socket.create_connection(address, timeout=30) as caller:
            caller.sendall(b"hello")
            with server.accept()[0] as node:
                assert node.recv(5) == b"hello"
                links.switch(is_delayed=True)
                began_at = time.monotonic()
                caller.sendall(b"a")
                links.switch(is_delayed=True)
                caller.sendall(b"b")
                node.sendall(node.recv(2, socket.MSG_WAITALL))

            assert caller.makefile("rb").read() == b"ab"
            assert time.monotonic() - began_at >= 0.1


def test_the_longest_wait_is_of_the_calls_that_were_open_during_the_fault() -> None:
    before, across, within, after = Ack(9, 1, 5.0), Ack(10.5, 1, 0.7), Ack(12, 1, 0.1), Ack(20, 1, 6.0)

    assert longest_wait_s([before, across, within, after], SILENT.lasted) == 0.7


def test_each_lost_payment_is_charged_to_one_fault() -> None:
    first, second = charge_losses([SILENT, FAR], [8.5, 9.0, 19.75, 30.0])

    assert (zone_row(first)[3], zone_row(second)[3]) == ("1.50 s, 2 lost", "250 ms, 2 lost")
    assert zone_row(SILENT)[3] == "unknown"


def test_a_lost_or_doubled_webhook_fails_the_drill_but_a_repeated_one_does_not() -> None:
    def verdicts(booked: list[str]) -> list[bool]:
        return [one.is_good for one in webhook_findings({"a", "b"}, booked, repeat_count=3)[1]]

    assert verdicts(["a", "b"]) == [True, True]
    assert verdicts(["a"]) == [False, True]
    assert verdicts(["a", "b", "b"]) == [True, False]


def test_the_report_sums_up_the_placement() -> None:
    drill_log = DrillLog("zones", "", zone_cases=charge_losses([SILENT, FAR], []), acks=[Ack(0, 1, 0.01)])
    drill_log.webhooks = WebhookCounts(received=9, lost=0, doubled=0, repeated=2)
    drill_log.distance = DistanceCost(
        single_ms=3.5,
        undelayed_single_ms=1.2,
        callers=64,
        callers_per_s=7500,
        undelayed_callers_per_s=10_000,
        link_error_ms=0.1,
        balance_ms=6.0,
        leader_balance_ms=5.5,
    )

    report = conclude(drill_log)

    assert lost_count(replace(report, is_good=False)) == "0"
    rows = dict(placement_summary(report))
    assert rows["Single payment, p50"].startswith("2.3 ms more")
    assert rows["Balance, p90"].startswith("6.0 ms (5.5 ms")
    assert rows["64 callers"].startswith("0.75 of")
    assert rows["Main zone silent, store away"] == "longest wait 600 ms in Python, 800 ms over HTTP"
    assert rows["Near or far zone, any fault"] == "longest wait 10 ms in Python, 20 ms over HTTP"
    assert "RTO 800 ms, RPO 0 s: figures correspond to level 6" in render_page(report)


def test_the_main_site_and_the_store_are_lost_and_no_payment_or_webhook(full_drill, tmp_path: Path) -> None:
    cases = "--on=main", "--kinds=kill,silence,cut-in", "--store=away"

    report = drill("zones", *cases, "--turns=1", "--out", str(tmp_path))

    assert [(case["kind"], case["lost"]) for case in report["zone_cases"]] == [
        ("kill", 0),
        ("silence", 0),
        ("cut-in", 0),
    ]
    assert report["webhooks"]["received"] == report["acknowledged"] > 0
    assert min(report["distance"]["balance_ms"], report["distance"]["leader_balance_ms"]) > 2, "the near round trip"
    assert report["distance"]["callers_per_s"] > 0


def test_a_bucket_falls_silent_with_the_main_site(full_drill, tmp_path: Path, bucket: str) -> None:
    case = "--on=main", "--kinds=silence", "--store=away"

    report = drill("zones", *case, "--turns=0", f"--bucket={bucket}", "--out", str(tmp_path))

    assert (report["target"], [one["lost"] for one in report["zone_cases"]]) == (bucket, [0])
