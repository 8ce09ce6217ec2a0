"""`raftpay drill gray`: one short case with real processes, and what it makes of its measurements."""

import itertools
import json
import re
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from raftpay_lab.charts.timeline import Ack, TimeSpan
from raftpay_lab.drills import gray_failure
from raftpay_lab.drills.gray_failure import findings_of, first_well_s
from raftpay_lab.drills.load import Payers
from raftpay_lab.drills.report import GrayCase
from raftpay_lab.drills.runner import PAGE_NAME
from tests.health.fake_indicators import Story

HEALED = GrayCase(
    kind="link",
    role="leader",
    node="n1",
    sickness="",
    lasted=TimeSpan(15, 50),
    detected_s=4.0,
    diagnosed_s=6.0,
    handed_over_s=9.0,
    leader_changes=1,
    healed_s=9.0,
    before_ms=2.0,
    during_ms=80.0,
    after_ms=4.0,
    wrong=[],
)


def test_a_leader_on_slow_links_is_diagnosed_and_replaced_and_no_payment_is_lost(full_drill, tmp_path: Path) -> None:
    command = [sys.executable, "-m", "raftpay_cli", "drill", "gray", "--kinds", "link", "--on", "leader"]

    command += ["--calm", "8", "--seconds", "0", "--json", "--out", str(tmp_path)]
    # Other tests can really starve a node, or slow or fill its disk. They do not slow a link or stop a node, and a
    # stall that looks so does not come three times running.
    for _ in range(3):
        ended = subprocess.run(command, capture_output=True, text=True, timeout=240, check=False)
        report = json.loads(ended.stdout or pytest.fail(ended.stderr))
        (case,) = report["cases"]
        assert [finding["is_good"] for finding in report["findings"][3:]] == [True] * 6
        if not (blamed := [said for said in case["wrong"] if not re.search("starved_cpu|slow_disk|_filling", said)]):
            break

    assert blamed == []
    assert 0 < case["detected_s"] <= case["diagnosed_s"], case
    assert case["during_ms"] > 0
    # The links add 50 ms, which only a very busy machine can hide.
    assert case["handed_over_s"] is not None or case["before_ms"] > 25, case
    assert "Sick nodes" in next(tmp_path.glob(f"*/{PAGE_NAME}")).read_text()


@pytest.mark.parametrize(
    ("first", "wrong"), [(None, []), ("sick", ["n2 slow_disk"]), ("calm", ["n2 slow_disk while calm", "n2 slow_disk"])]
)
def test_a_finding_about_a_node_that_was_not_made_sick_is_counted(first, wrong, monkeypatch) -> None:
    story = Story()

    def begin(phase):
        if phase == "sick":
            story.delay("n1")
        if phase == first:
            story.change("n2", fsync_s=0.02, fsync_mean_s=0.02)

    clock = SimpleNamespace(monotonic=itertools.count().__next__, sleep=lambda _: None)
    cluster = SimpleNamespace(names=story.names, addresses=story.names, slow=lambda *_: begin("sick"))
    monkeypatch.setattr(gray_failure, "time", clock)
    monkeypatch.setattr(gray_failure, "_MEASURE_TIMEOUT_S", 2)
    monkeypatch.setattr(gray_failure, "diagnose", lambda _: story.diagnosis())
    begin("calm")

    case = gray_failure._case(
        "link", "leader", gray_failure.GrayOptions([], [], 3, 2, 2), gray_failure._Rounds(cluster, Payers([]), "n1"), 0
    )

    assert (case.wrong, case.diagnosed_s is not None) == (wrong, True)


@pytest.mark.parametrize(
    ("latencies_ms", "well_s"),
    [
        ([2, 2, 2, 2], 0),
        ([90, 90, 2, 4, 2, 2], 2),
        ([2, 90, 2, 2, None, 2, 2, 2, 2], 5),
        ([90, 2, 2, 2], None),
        ([], None),
    ],
)
def test_payments_are_well_from_the_first_of_three_good_whole_seconds(latencies_ms: list, well_s: int | None) -> None:
    acks = [Ack(100.5 + second, 1, ms / 1000) for second, ms in enumerate(latencies_ms) if ms is not None]

    assert first_well_s([Ack(99.0, 1, 0.002), *acks], 100.0, 4.0) == well_s


@pytest.mark.parametrize(
    ("change", "holding"),
    [
        ({}, [True, True, True]),
        ({"diagnosed_s": None}, [False, True, True]),
        ({"diagnosed_s": 31.0}, [False, True, True]),
        ({"wrong": ["n2 slow_disk"]}, [True, False, True]),
        ({"healed_s": 31.0}, [True, True, False]),
        ({"after_ms": 4.1}, [True, True, False]),
        ({"after_ms": None}, [True, True, False]),
    ],
)
def test_a_late_or_wrong_diagnosis_and_slow_payments_fail_the_drill(change: dict, holding: list[bool]) -> None:
    assert [finding.is_good for finding in findings_of([HEALED, replace(HEALED, **change)])] == holding
