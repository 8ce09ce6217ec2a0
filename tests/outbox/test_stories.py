"""The outbox agrees with its naive model, and the stories notice when it lacks a guard. stories/ has both."""

import contextlib
from collections import Counter
from itertools import count

import pytest

from raftpay import CreateTransferResult
from raftpay.outbox import api, django, sending, statements
from raftpay.outbox.recording import Recorder
from raftpay.outbox.sqlalchemy import adapter as sqlalchemy
from raftpay.outbox.subscriptions import Subscriptions
from tests.outbox.application import ADAPTERS
from tests.outbox.postgres import new_database
from tests.outbox.stories import judge
from tests.outbox.stories.judge import faults_of
from tests.outbox.stories.losses import loss_faults_of
from tests.outbox.stories.stages import LocalStage, RealStage

_NUMBERS = count()


async def nothing(*_):
    return {}


async def record_together(recorder, answers, lineage, report):
    try:
        await recorder._commit(answers, lineage, report, 1.0)
    except Exception:  # noqa: BLE001
        for answer in answers:
            await recorder._record_one(answer, lineage, report)


def unguarded(*_):
    return contextlib.nullcontext()


# Each guard has the adapter with which it is tried, a part of the fault that must be found, and what removes it.
GUARDS = {
    "one entry for an id": ("django", "once too often", [(api, "name_of", lambda _: str(next(_NUMBERS)))]),
    "pruning keeps the id": ("django", "the entries", [(statements, "SHRINK", statements.DELETE)]),
    "a transaction for each handler": (
        "blocking",
        "the credits",
        [(Recorder, "record", record_together), (sqlalchemy.BlockingAdapter, "handling", unguarded)],
    ),
    "no write elsewhere": ("blocking", "second database", [(sqlalchemy, "check_only_reads", lambda *_: None)]),
    "shielded callbacks": ("django", "the callbacks", [(django, "shielded", lambda callback: callback)]),
    "a limit on lock waits": (
        "django",
        "while a lock was held",
        [(django, "sqlite_timeout", unguarded), (judge, "PATIENCE_S", 2)],
    ),
    "few refusals decline": (
        "django",
        "found declined, expected review",
        [(sending, "_DECLINED", {result.wire_name for result in CreateTransferResult})],
    ),
    "no overtaking": ("django", "expected done", [(sending, "find_blockers", nothing)]),
    "subscriptions": ("django", "were dropped", [(Subscriptions, "renew", nothing)]),
}


@pytest.mark.parametrize("adapter", ADAPTERS)
@pytest.mark.parametrize("seeds", [range(3), pytest.param(range(3, 15), marks=pytest.mark.medium)], ids=["few", "more"])
def test_the_outbox_agrees_with_the_model(adapter, seeds, tmp_path):
    with contextlib.closing(LocalStage(adapter, tmp_path)) as stage:
        assert {seed: faults for seed in seeds if (faults := faults_of(seed, stage))} == {}


@pytest.mark.parametrize("adapter", ADAPTERS)
def test_the_outboxes_and_reconcile_leave_the_same_ledger(adapter, tmp_path):
    assert loss_faults_of(2, adapter, tmp_path, Counter()) == []


@pytest.mark.medium
def test_the_stories_of_losses_reach_every_situation(tmp_path):
    seen = Counter()

    faults = {seed: faults for seed in range(100, 150) if (faults := loss_faults_of(seed, "bare", tmp_path, seen))}

    assert (faults, len(+seen)) == ({}, 10)


@pytest.mark.parametrize("adapter", [pytest.param("async", marks=pytest.mark.medium), "blocking", "django"])
def test_real_processes_agree_with_the_model_on_postgres_and_three_nodes(adapter, postgres, cluster, tmp_path):
    seed = ADAPTERS.index(adapter)  # The seed is part of each id, and the cluster is shared.
    with contextlib.closing(RealStage(adapter, tmp_path, new_database(postgres), cluster.addresses)) as stage:
        assert faults_of(seed, stage) == []


@pytest.mark.long
@pytest.mark.parametrize("guard", GUARDS)
def test_the_stories_notice_a_missing_guard(guard, tmp_path, monkeypatch):
    adapter, fault, patches = GUARDS[guard]
    for patch in patches:
        monkeypatch.setattr(*patch)

    def faults_in(seed):
        try:
            return faults_of(seed, stage)
        except Exception as error:  # noqa: BLE001 - without a guard, a story may also end in an error
            return [repr(error)]

    with contextlib.closing(LocalStage(adapter, tmp_path)) as stage:
        assert any(fault in each for seed in range(500) for each in faults_in(seed))
