"""Simulated clusters back up to a target that misbehaves, and each check fails once its safeguard is taken out."""

import random
from collections import defaultdict

import pytest

from raftpay.errors import StorageError
from raftpay.sim.loop import Schedule
from raftpay.sim.run import Plan, simulate
from raftpay.sim.story import BLOCKS, FAIR, HISTORY, LEASES, SNAPSHOTS, STATES, Story
from raftpay.sim.target import OUTAGES, Way, Weather
from tests.sim.remedies import backups, standbys
from tests.sim.remedies.removal import Removal
from tests.sim.remedies.search import search

URL = "s3://sim/backup"


def test_a_backup_that_loses_every_kind_of_object_in_bad_weather_is_repaired() -> None:
    losses = tuple((6.0, kind) for kind in (BLOCKS, STATES, SNAPSHOTS, HISTORY, LEASES))
    lines: list[str] = []

    outcome = simulate(Plan(1, requests=150, story=Story(fair=FAIR, losses=losses)), lines.append)

    assert (outcome.violation, outcome.what) == ("", "")
    assert any("the target loses" in line for line in lines)


@pytest.mark.parametrize(
    "removal", [one for one in (*backups.REMOVALS, *standbys.REMOVALS) if one.violation], ids=lambda one: one.name
)
def test_a_story_passes_with_its_safeguard_and_fails_without(removal: Removal) -> None:
    found = search(removal, nodes=3, first=removal.first, seeds=3, requests=20)

    assert (found.violation, found.whole_fails) == (removal.violation, 0), found


@pytest.mark.parametrize("weather", OUTAGES)
def test_a_node_that_is_cut_off_gets_errors_while_the_others_get_answers(weather: Weather) -> None:
    way = Way(Schedule(), random.Random(1), defaultdict(dict))
    way.cuts["n1"] = weather

    for ask in (way.open_store(URL, "n1").get, way.open_store(URL, "n1").list):
        with pytest.raises(StorageError):
            ask("end")
    assert way.open_store(URL, "n2").get("end") is None


@pytest.mark.parametrize("weather", [Weather.LOSING_ANSWERS, Weather.STORED_BUT_500])
def test_a_write_that_fails_may_be_stored(weather: Weather) -> None:
    way = Way(Schedule(), random.Random(1), defaultdict(dict))
    way.cuts["n1"] = weather

    with pytest.raises(StorageError):
        way.open_store(URL, "n1").put_new("log/1", b"entries")
    way.schedule.run_until(10.0, lambda: False)

    assert way.buckets[URL] == {"log/1": b"entries"}
