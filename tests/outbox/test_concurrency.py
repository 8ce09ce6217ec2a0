"""Many callers and processes at once."""

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from raftpay import Transfer
from tests.harness.waiting import wait_until
from tests.outbox.setups import ON_POSTGRES


def gift(id_):
    return Transfer(id_, "bank", "shop", 1)


def in_thread(app, function, *arguments):
    try:
        return function(*arguments)
    finally:
        app.end_thread()


@pytest.fixture
def threads():
    with ThreadPoolExecutor(32) as pool:
        yield pool


@pytest.fixture
def stall(app):
    """Makes the next request to the ledger wait after its answer, until the second event is set."""
    began, may_end = threading.Event(), threading.Event()
    sender = app.outbox._waits._sender
    send = sender._send

    async def stalled(*arguments):
        answers = await send(*arguments)
        if not began.is_set():
            began.set()
            if app.adapter == "async":
                await app.loop.run_in_executor(None, may_end.wait)
            else:
                may_end.wait()
        return answers

    sender._send = stalled
    yield began, may_end
    may_end.set()


def test_concurrent_waits_share_a_request(app, ledger, threads, stall):
    began, may_end = stall
    entries = [app.add(gift(f"g{number}")) for number in range(8)]
    app.broken.add("g0")
    first = threads.submit(in_thread, app, app.wait, entries[0])
    began.wait(60)
    others = [threads.submit(in_thread, app, app.wait, entry) for entry in entries[1:]]
    wait_until(lambda: len(app.outbox._waits._queue.waiters) == 7)

    may_end.set()

    assert [each.result().state for each in (first, *others)] == ["waiting"] + ["done"] * 7
    times = sorted(record.timestamp for record in ledger.lookup_transfers([f"g{number}" for number in range(1, 8)]))
    assert times[-1] - times[0] == 6


def test_a_caller_behind_a_slow_round_keeps_its_timeout(app, threads, stall):
    began, may_end = stall
    slow, quick = app.add(gift("slow")), app.add(gift("quick"))
    first = threads.submit(in_thread, app, app.wait, slow)
    began.wait(60)

    assert app.wait(quick, timeout_s=0.01).state == "waiting"
    may_end.set()
    assert (first.result().state, app.wait(quick).state) == ("done", "done")


def test_of_two_senders_of_one_entry_only_one_runs_the_handler(app, start_app, threads, stall):
    began, may_end = stall
    entry = app.add(gift("a"))
    stalled = threads.submit(in_thread, app, app.wait, entry)
    began.wait(60)

    assert start_app().work() == ["a done"]
    may_end.set()
    assert (stalled.result().state, app.handled()) == ("done", ["a done"])


def test_an_answer_is_not_recorded_for_another_row_that_has_got_its_number(app, ledger, threads, stall):
    """A failover of the database can lose a row, and then use its number again."""
    began, may_end = stall
    entry = app.add(gift("lost"))
    stalled = threads.submit(in_thread, app, app.wait, entry)
    began.wait(60)
    app.add(gift("new"))
    app.sql("DELETE FROM raftpay_outbox WHERE request_id = 'lost'")
    app.sql("UPDATE raftpay_outbox SET number = :number", number=entry.number)

    may_end.set()

    assert "not in the database" in str(stalled.exception())
    assert app.work() == ["new done"]
    assert ledger.lookup_transfers(["new"]) != [None]


def test_an_answer_of_the_old_ledger_is_not_recorded_once_the_comparison_has_begun(app, threads, stall):
    began, may_end = stall
    stalled = threads.submit(in_thread, app, app.wait, app.add(gift("a")))
    began.wait(60)
    # What another process does when it has noticed a loss.
    app.sql("UPDATE raftpay_state SET pause = 'paused', compared_lineage = 'abc'")
    app.sql("UPDATE raftpay_outbox SET lineage = 'abc'")

    may_end.set()

    assert (stalled.result().state, app.handled()) == ("waiting", [])


@pytest.mark.medium
def test_callers_and_workers_of_several_processes_keep_the_order_of_each_key(start_app, ledger, threads):
    apps = [start_app() for _ in range(3)]
    is_over = threading.Event()

    def work(app):
        while not is_over.is_set():
            if not app(app.outbox.work()):
                is_over.wait(0.01)

    def order(app, key):
        for step in range(12):
            entry = app.add(gift(f"{key}-{step:02}"), key=key)
            if step % 5 == 3:
                app.wait(entry)

    workers = [threads.submit(in_thread, app, work, app) for app in apps[:2]]
    try:
        for each in [threads.submit(in_thread, apps[n % 3], order, apps[n % 3], f"k{n}") for n in range(6)]:
            each.result()
        wait_until(lambda: not apps[0].health().waiting)
    finally:
        is_over.set()
    for worker in workers:
        worker.result()

    ids = [f"k{n}-{step:02}" for n in range(6) for step in range(12)]
    assert sorted(apps[0].handled(), key=lambda what: what[:2]) == [f"{id_} done" for id_ in ids]
    records = sorted(ledger.lookup_transfers(ids), key=lambda record: (record.id[:2], record.timestamp))
    assert [record.id for record in records] == ids


@ON_POSTGRES
@pytest.mark.parametrize(("conflicts", "state"), [(2, "done"), (100, "waiting")])
def test_a_transaction_that_loses_a_conflict_is_retried_a_few_times_at_once(app, conflicts, state):
    """Above READ COMMITTED, that happens whenever a worker claims an entry that its caller is answering."""
    codes = ["serialization_failure", "deadlock_detected"] * (conflicts // 2)

    def contended(tx, entry):
        app.note(tx, "handled")
        if codes:
            app.execute(tx, f"DO $$ BEGIN RAISE {codes.pop()}; END $$")

    entry = app.wait(app.add(gift("a"), then=app.outbox.handler(app.native(contended))))

    assert (entry.state, app.handled()) == (state, ["handled"] if state == "done" else [])
