"""Parts of the table of disk faults. `python -m tests.campaigns.disk_faults` tries all of it."""

from contextlib import closing
from functools import cache

import pytest

from raftpay.core.raft.rules.forks import Forks
from raftpay.core.storage.fsync import SyncJob
from raftpay.core.storage.hard_state import HardStateFile
from raftpay.core.storage.journal import Journal
from raftpay.core.storage.journal_recovery import _Scan
from raftpay.core.storage.superblock_mirror import SuperblockMirror
from tests.campaigns.disk_faults import simulated
from tests.campaigns.disk_faults.damage import ROLLBACK, Damage, Fault, faults_of
from tests.campaigns.disk_faults.simulated import Case, Outcome, Stop, cases, try_case, violation_in
from tests.core.storage.tears import TEARS

pytestmark = pytest.mark.usefixtures("simulator")


def expected(case):
    if case.fault == ROLLBACK:
        is_unnoticed = case.order and "I" not in case.order[: case.nodes // 2 + 1]
        return Outcome.FORKED if is_unnoticed else Outcome.HEALED
    is_whole = case.fault.target == "" and case.fault.damage in (Damage.NONE, Damage.MISSING)
    return Outcome.REBUILT if case.fault.covers("hard_state") and not is_whole else Outcome.HEALED


@pytest.mark.parametrize(
    ("nodes", "stop", "order"),
    [
        (3, Stop.POWER_CUT, "DBI"),
        pytest.param(3, Stop.CLEAN, "BDI", marks=pytest.mark.long),
        pytest.param(3, Stop.KILL, "", marks=pytest.mark.long),
        pytest.param(5, Stop.POWER_CUT, "BDBII", marks=pytest.mark.long),
    ],
)
def test_no_fault_loses_a_payment_and_only_a_lost_vote_needs_a_rebuild(nodes, stop, order):
    chosen = [case for case in cases(nodes) if (case.stop, case.order, case.victim) == (stop, order, "follower")]
    assert len(chosen) > 100

    assert [str(case) for case in chosen if try_case(case) is not expected(case)] == []


@pytest.mark.parametrize(
    ("nodes", "victim", "order"),
    [(3, "leader", "DBI"), pytest.param(5, "follower", "BDBII", marks=pytest.mark.long)],
)
def test_no_tear_of_a_sync_loses_a_payment_or_needs_a_repair(nodes, victim, order):
    chosen = [Case(nodes, Stop.WITHIN_SYNC, victim, tear, order) for tear in TEARS]

    assert [str(case) for case in chosen if try_case(case) is not Outcome.HEALED] == []


@pytest.mark.long
@pytest.mark.parametrize("order", ["BBDII", "BDBII", "DBBII"])
def test_a_fork_that_is_found_during_a_payment_keeps_both_histories(order):
    assert try_case(Case(5, Stop.POWER_CUT, "leader", ROLLBACK, order)) is Outcome.FORKED


def mark_without_sync(job):
    job.mirror_write.file.pwrite(job.mirror_write.data, job.mirror_write.offset)
    job.is_mirrored = True


def nothing(*_):
    return None


@pytest.mark.long
@pytest.mark.parametrize(
    ("owner", "name", "wrong", "words"),
    [
        (SyncJob, "_sync_mirror", mark_without_sync, ("power cut", ".seg: last page zeroed")),
        (_Scan, "finish_sync", nothing, ("interrupted sync", "copy whole")),
        (SuperblockMirror, "_read", nothing, ("clean stop", "journal/: older version")),
        (HardStateFile, "check_vote_progress", nothing, ("kill", "hard_state: older version")),
        (Forks, "compare", nothing, ("kill", str(ROLLBACK))),
        (Forks, "lacks_committed_entry", nothing, ("power cut", str(ROLLBACK))),
        (Journal, "record_commit", nothing, ("2 paid, power cut", str(ROLLBACK))),
    ],
    ids=["second sync", "copy", "mirror", "vote_progress", "outline", "vote rule", "stored commit index"],
)
def test_without_any_one_cure_some_case_fails(monkeypatch, owner, name, wrong, words):
    monkeypatch.setattr(owner, name, wrong)
    monkeypatch.setattr(simulated, "stopped_cluster", cache(simulated.stopped_cluster.__wrapped__))
    table = (case for nodes in (3, 5) for case in cases(nodes))

    assert any(violation_in(case) for case in table if all(word in str(case) for word in words))


@pytest.mark.fast
def test_a_new_kind_of_file_enters_the_table():
    files = {"old": b"1", "ideas/01.new": b"a" * 5000, "ideas/02.new": b"b", "ideas/03.new": b"c"}

    faults = set(faults_of(files, older={"ideas/01.new": b"earlier"}))

    assert {Fault("ideas/01.new", damage) for damage in Damage if damage is not Damage.NONE} <= faults
    assert {fault.target for fault in faults} == {"", "old", "ideas/", "ideas/01.new", "ideas/03.new"}


def test_a_damaged_node_takes_no_repair_from_the_other_side_of_a_fork():
    case = Case(3, simulated.Stop.KILL, "follower", simulated.ROLLBACK, "DBI", simulated.PAID_BY_MAJORITY)
    stopped = simulated.stopped_cluster(3, case.stop, case.paid_count)
    with simulated.without_logs_and_gc(), closing(simulated._damaged_cluster(case, stopped)) as run:
        intact = run.members[stopped.names[0]]
        marker = stopped.run.paid[-1].encode()
        ((name, data),) = [one for one in intact.disk.files().items() if one[0].endswith(".seg") and marker in one[1]]
        intact.disk.flip_bit(name, data.index(marker))
        intact.is_damaged = True

        simulated._start(run, case, stopped)
        run.demand("the node gives up", lambda: intact.is_corrupt)

        assert "The log has forked" in intact.last_words
        assert "rebuild" not in intact.last_words
        assert intact.disk.exists(name)
