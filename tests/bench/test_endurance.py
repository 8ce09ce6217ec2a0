"""Each check of the endurance run can fail."""

from xml.etree import ElementTree

import pytest
from msgspec.structs import replace

from bench.endurance.chart import plot
from bench.endurance.payments import CALLER, Tally, payment
from bench.endurance.samples import Sample, judge

FIRST = payment(CALLER, 0)
SECOND = payment(CALLER, 1)
LEVEL = [Sample(time_s, memory_mb=100, files=50, history_files=10, threads=20, disk_mb=time_s) for time_s in range(9)]


@pytest.mark.parametrize(
    ("found", "complaint"),
    [
        ([SECOND, FIRST], None),
        ([], "call-000000000 occurs 0 times"),
        ([FIRST], "call-000000001 occurs 0 times"),
        ([FIRST, SECOND, FIRST], "call-000000000 occurs 2 times"),
        ([FIRST, SECOND, payment(CALLER, 5)], "call-000000005 occurs 1 times"),
        ([FIRST, replace(SECOND, amount=7)], "call-000000001 is altered"),
        ([FIRST, replace(SECOND, metadata={})], "call-000000001 is altered"),
    ],
)
def test_a_lost_doubled_foreign_or_altered_payment_is_named(found, complaint):
    tally = Tally()
    for one in found:
        tally.add(one)

    finding = tally.finding("the ledger", {CALLER: range(2)})

    assert finding.is_good == (complaint is None)
    assert (complaint or "2 payments") in finding.found


@pytest.mark.parametrize(
    ("since_s", "change", "failed"),
    [
        (6, {"memory_mb": 110, "files": 90, "history_files": 50}, []),
        (8, {"memory_mb": 111}, ["peak"]),
        (6, {"files": 55}, ["open"]),
        (6, {"threads": 25}, ["threads"]),
        (0, {"memory_mb": 131}, ["no"]),
    ],
)
def test_growth_and_an_uneven_node_fail_the_run(since_s, change, failed):
    samples = {"n1": LEVEL, "n2": [replace(one, **change) if one.time_s >= since_s else one for one in LEVEL]}

    assert [one.claim.split()[0] for one in judge(samples, samples, 9) if not one.is_good] == failed


def test_only_the_wiped_node_may_return_to_its_peak_of_the_first_third():
    uneven = [one if 3 <= one.time_s < 6 else replace(one, memory_mb=115) for one in LEVEL]
    samples = {"n1": uneven, "n2": uneven}

    memory, *_ = judge(samples, samples, 9, wiped="n2")

    assert memory.found == "n1 100 to 115 (too much), n2 115 to 115"


def test_the_plot_has_four_lines_for_each_process():
    assert len(ElementTree.fromstring(plot({"n1": LEVEL, "n2": LEVEL}, 9)).findall("{*}polyline")) == 8
