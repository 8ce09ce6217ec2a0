"""The fitting and the counting behind the doctor's figures, on a made-up run."""

import pytest

from bench.doctor.calm import unasked_handovers
from bench.doctor.runs import Event, Run
from bench.doctor.training import fit, line, rows_of, score
from raftpay.health.findings import Cause
from raftpay.health.model import default_model
from tests.health.fake_indicators import START_S, Story

pytestmark = pytest.mark.medium


def run_of(story, *events):
    return Run((3, 100, 1), {node.name: node.samples for node in story.nodes}, list(events))


def fault(node, cause, first, last):
    return Event("made up", START_S + first, START_S + last, cause, node)


@pytest.mark.long
def test_the_model_learns_a_fault_from_its_label():
    story = Story().change("n2", 20, 100, fsync_s=0.05, fsync_mean_s=0.05)
    run = run_of(story, fault("n2", Cause.SLOW_DISK, 20, 100))

    found = score([run], fit(list(rows_of(run))))

    assert [(one.is_node_right, one.is_cause_right) for one in found.outcomes] == [(True, True)]
    assert not found.false


def test_a_miss_a_wrong_node_a_wrong_cause_and_a_false_finding_are_counted():
    story = Story(seconds=260)
    for first in (20, 70, 120, 220):
        story.change("n2", first, first + 25, stalled=0.9)
    right, wrong_node = fault("n2", Cause.STARVED_CPU, 20, 45), fault("n3", Cause.STARVED_CPU, 70, 95)
    wrong_cause, missed = fault("n2", Cause.SLOW_DISK, 120, 145), fault("n1", Cause.SLOW_LINK, 170, 195)

    found = score([run_of(story, right, wrong_node, wrong_cause, missed)], default_model())

    assert line("all", found.outcomes, len(found.false)) == "| all | 4 | 3 | 2 | 2 | 7.0 | 7.0 | 2 |"


def test_only_a_change_of_leader_without_a_restart_counts_as_a_handover():
    story = Story().change("n1", 30, is_leader=False).down("n1", 31, 33)
    story.change("n2", 30, 80, is_leader=True, term=2).change("n3", 80, is_leader=True, term=3)

    assert unasked_handovers(run_of(story)) == [START_S + 80]
