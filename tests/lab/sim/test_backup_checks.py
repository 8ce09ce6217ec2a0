"""Simulated clusters back up to a target that misbehaves, and each check fails once its safeguard is taken out."""

import random
from collections import defaultdict
from contextlib import closing
from dataclasses import replace

import pytest

from raftpay.core.storage.marker_files import read_origin_nodes
from raftpay.errors import StorageError
from raftpay.recovery.backup.stores.bucket import END_MARKER, S3ReplyError
from raftpay_lab.sim.scenarios.backup_scenario import (
    BLOCKS,
    HEALTHY_WEIGHT,
    HISTORY,
    LEASES,
    SNAPSHOTS,
    STATES,
    BackupScenario,
    draw_scenario,
)
from raftpay_lab.sim.simulation import FAULTS_MIN_S, SimPlan, Simulation, simulate, without_logs_and_gc
from raftpay_lab.sim.world.cluster import restored_cluster
from raftpay_lab.sim.world.object_store import OUTAGES, SimRequests, StoreCondition, StoreRoute
from raftpay_lab.sim.world.runtime import SimScheduler
from tests.campaigns.mutations import backups, standbys
from tests.campaigns.mutations.mutant import Mutant
from tests.campaigns.mutations.search import search

URL = "s3://sim/backup"


def test_a_backup_that_loses_every_kind_of_object_in_bad_weather_is_repaired(simulator) -> None:
    losses = tuple((FAULTS_MIN_S - 0.5, kind) for kind in (BLOCKS, STATES, SNAPSHOTS, HISTORY, LEASES))
    lines: list[str] = []

    outcome = simulate(
        SimPlan(1, requests=150, scenario=BackupScenario(healthy_weight=HEALTHY_WEIGHT, losses=losses)), lines.append
    )

    assert (outcome.violation, outcome.what) == ("", "")
    assert any("the target loses" in line for line in lines)


def test_a_simulated_restore_records_the_old_nodes_as_a_real_one_does(simulator) -> None:
    """Only this record keeps `raftpay open` from closing a live cluster whose target has lost its states and log."""
    with closing(Simulation(SimPlan(1, kinds=(), scenario=BackupScenario()), links={})) as run:
        run.cluster.start()
        run.cluster.bootstrap()
        run._wait(5.0)
        world = run.cluster.world
        with run.backup.rebuilt(run.backup.objects) as state:
            restored = restored_cluster(world, state, ["n7"], world.site, random.Random(0))

        assert list(read_origin_nodes(restored.members[0].disk)) == ["n1", "n2", "n3"]


def test_an_entry_counts_as_lost_only_if_a_lost_block_had_it_and_no_other_has(simulator) -> None:
    with closing(Simulation(SimPlan(1, kinds=(), scenario=BackupScenario()), links={})) as run:
        run.cluster.start()
        run.cluster.bootstrap()
        run._wait(5.0)
        backup, last = run.backup, run.backup.shipped_index
        founding_id = run.cluster.members[0].process.node.raft.founding_id
        backup.lose(STATES)
        assert not backup.has_lost_entry(founding_id, last)

        blocks = {name: data for name, data in backup.objects.items() if BLOCKS in name and END_MARKER not in name}
        while blocks.keys() & backup.objects.keys():
            backup.lose(BLOCKS)
        assert backup.has_lost_entry(founding_id, last)
        assert not backup.has_lost_entry(founding_id, last + 1000)

        backup.objects.update(blocks)
        assert not backup.has_lost_entry(founding_id, last)


def test_a_backup_that_is_lost_after_its_cluster_is_no_failure_of_liveness(simulator) -> None:
    lines: list[str] = []
    scenario = replace(draw_scenario(seed := 183473070117), is_lazy=False)

    outcome = simulate(SimPlan(seed, requests=50, only=(), scenario=scenario), lines.append)

    assert (outcome.violation, outcome.what) == ("", "")
    assert any("the operator undeletes" in line for line in lines)


@pytest.mark.long
@pytest.mark.parametrize(
    "mutant", [one for one in (*backups.MUTANTS, *standbys.MUTANTS) if one.violation], ids=lambda one: one.name
)
def test_a_story_passes_with_its_safeguard_and_fails_without(mutant: Mutant) -> None:
    found = search(mutant, nodes=3, first=mutant.first, seeds=3, requests=20)

    assert (found.violation, found.whole_fails) == (mutant.violation, 0), found


def test_after_a_restart_no_lease_is_renewed_over_a_gap_in_the_backup(
    simulator, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The journal was compacted before it was shipped, and the nodes restarted before a snapshot closed the gap."""
    simulation = Simulation(SimPlan(1, requests=600, kinds=(), scenario=BackupScenario(lease_s=2.0)), links={})
    objects, put = simulation.backup.objects, SimRequests.put

    def put_only_the_log(requests: SimRequests, name: str, data: bytes, *, has_checksum: bool) -> None:
        if name.startswith((STATES, SNAPSHOTS)):
            raise S3ReplyError(503, "SlowDown")
        put(requests, name, data, has_checksum=has_checksum)

    with closing(simulation), without_logs_and_gc():
        simulation.begin()
        simulation._pass_time(10.0, lambda: simulation.backup.shipped_index > 0)
        monkeypatch.setattr(SimRequests, "put", put_only_the_log)
        simulation._wait(3.0)
        assert not simulation.workload.is_done
        simulation.cluster.switch_off()
        stopped_s = simulation.schedule.now_s
        for name in sorted(name for name in objects if name.startswith(BLOCKS) and not name.endswith(END_MARKER))[:-1]:
            del objects[name]

        simulation.cluster.switch_on()
        simulation._wait(4.0)
        last_s = max(attempt.answered_s for attempt in simulation.history.attempts)
        monkeypatch.undo()
        simulation._wait(8.0)

    assert 0 < last_s <= stopped_s
    assert max(attempt.answered_s for attempt in simulation.history.attempts) > stopped_s


@pytest.mark.parametrize("condition", OUTAGES)
def test_a_node_that_is_cut_off_gets_errors_while_the_others_get_answers(condition: StoreCondition) -> None:
    route = StoreRoute(SimScheduler(), random.Random(1), defaultdict(dict))
    route.cuts["n1"] = condition

    for ask in (route.open_store(URL, "n1").get, route.open_store(URL, "n1").list):
        with pytest.raises(StorageError):
            ask("end")
    assert route.open_store(URL, "n2").get("end") is None


@pytest.mark.parametrize("condition", [StoreCondition.LOSING_ANSWERS, StoreCondition.STORED_BUT_500])
def test_a_write_that_fails_may_be_stored(condition: StoreCondition) -> None:
    route = StoreRoute(SimScheduler(), random.Random(1), defaultdict(dict))
    route.cuts["n1"] = condition

    with pytest.raises(StorageError):
        route.open_store(URL, "n1").put_new("log/1", b"entries")
    route.schedule.run_until(10.0, lambda: False)

    assert route.buckets[URL] == {"log/1": b"entries"}


def test_requests_take_one_round_trip_each_unless_they_run_in_parallel() -> None:
    route = StoreRoute(SimScheduler(), random.Random(1), defaultdict(dict))
    route.latency_s = 0.25
    store = route.open_store(URL, "n1")
    store.put_new("log/1", b"entries")

    def seconds_for(mapper) -> float:
        before_s = route.clock.waited_s
        mapper(store.get, ["log/1"] * 3)
        return route.clock.waited_s - before_s

    assert seconds_for(lambda get, names: [*map(get, names)]) == 0.75
    assert seconds_for(route.clock.map_in_parallel) == 0.25
