"""Two ledgers with a common past, compared by `raftpay reconcile` and, in the plainest way, here."""

from random import Random

import pytest
from msgspec.structs import replace

from raftpay.core.ledger.slices import run_slices
from raftpay.model import (
    TIME_MAX,
    Account,
    AuditEvent,
    Command,
    CreateAccounts,
    CreateTransferResult,
    Operate,
    OperatorAction,
    Transfer,
    TransferFlag,
    TransferRecord,
)
from raftpay.model.file_records import next_id
from raftpay.model.lost_requests import as_sent
from raftpay.payment_files.register import CURRENCY, FILES, RUNS, register_record
from raftpay.recovery.reconcile.comparison import (
    TransferFate,
    TransferFinding,
    compare_transfers,
)
from tests.core.ledger.random_commands import SECOND, CommandMaker
from tests.recovery.reconcile.told_ledger import Told


def histories(seed: int) -> tuple[Told, Told]:
    """The old ledger and the new one, which lacks the last commands and has others, some of them repeated."""
    dice, maker = Random(seed), CommandMaker(has_long_batches=True)
    old, new = Told(), Told()
    first, lost_after = maker.first_command(), dice.randrange(60)
    old.apply(first)
    new.apply(first)
    for number in range(60):
        maker.time, maker.created = old.ledger.time, list(map(as_sent, old.transfers().values()))
        command = maker.command(dice)
        old.apply(command)
        if number < lost_after:
            new.apply(command)
    for _ in range(dice.randrange(30)):
        maker.time = max(old.ledger.time, new.ledger.time) + SECOND
        new.apply(maker.command(dice))
    return old, new


def compare(old: Told, new: Told, *, certain_until: int = TIME_MAX) -> list[TransferFinding]:
    return list(compare_transfers(old.ledger, new.ledger, certain_until=certain_until, now_ns=old.ledger.time))


def content(record: TransferRecord) -> TransferRecord:
    return replace(record, timestamp=0, pending_status="", by="")


@pytest.mark.parametrize("seed", range(40))
def test_every_transfer_that_is_missing_or_was_made_again_is_found(seed: int) -> None:
    old, new = histories(seed)
    then, now = old.transfers(), new.transfers()

    found = compare(old, new)

    refused = run_slices(old.ledger.queries.failed_among(sorted(now.keys() - then.keys())))
    wholes = run_slices(old.ledger.queries.failed_among(sorted({one.transaction_id for one in now.values()} - {""})))
    refused |= {id_ for id_ in now.keys() - then.keys() if now[id_].transaction_id in wholes}
    changed = [id_ for id_, record in then.items() if id_ not in now or now[id_].timestamp != record.timestamp]
    assert [finding.then.id for finding in found if finding.then is not None] == changed
    assert {finding.record.id for finding in found if finding.then is None} == refused
    assert [finding.record.id for finding in found if finding.fate is TransferFate.AGAIN] == [
        id_ for id_ in changed if id_ in now and content(now[id_]) == content(then[id_])
    ]


def test_what_may_never_have_been_made_is_left_to_a_person() -> None:
    old, new = Told(), Told()
    for told in (old, new):
        told.ledger.apply(Command(1, [CreateAccounts([Account("ann", "EUR"), Account("ben", "EUR")])]))
    old.results([Transfer("certain", "ann", "ben", 1)])
    committed = old.ledger.time
    old.results([Transfer("doubtful", "ann", "ben", 2)])

    found = compare(old, new, certain_until=committed)

    assert [(finding.record.id, finding.fate) for finding in found] == [
        ("certain", TransferFate.LOST),
        ("doubtful", TransferFate.DECIDE),
    ]


def test_an_audit_event_directly_after_the_recovery_point_is_listed() -> None:
    """The ledger records it with the time of the event before, which both ledgers have."""
    old, new = Told(), Told()
    for told in (old, new):
        told.ledger.apply(Command(1, [CreateAccounts([Account("ann", "EUR"), Account("ben", "EUR")])]))
        told.results([Transfer("kept", "ann", "ben", 1)])
    old.ledger.apply(
        Command(old.ledger.time + 1, [AuditEvent("eve", "freeze ann", Operate(OperatorAction.FREEZE, "ann"))])
    )

    (found,) = compare(old, new)

    assert (found.fate, found.record.reference) == (TransferFate.LOST, "eve freeze ann")


def test_an_import_that_was_repeated_hides_nothing_before_it() -> None:
    """It has the same time in both ledgers."""
    old, new = Told(), Told()
    for told in (old, new):
        told.ledger.apply(Command(1, [CreateAccounts([Account("ann", "EUR"), Account("ben", "EUR")])]))
    old.results([Transfer("lost", "ann", "ben", 1)])
    for told in (old, new):
        told.ledger.apply(Command(1_000, []))
        told.results([Transfer("import", "ann", "ben", 2, flags=TransferFlag.IMPORTED, timestamp=999)])

    assert [(finding.record.id, finding.fate) for finding in compare(old, new)] == [("lost", TransferFate.LOST)]


# Transfers made before the recovery and lost, those made since, and what is said of the lost ones. Both ledgers have
# the reservation "hold" of 5 from ann to ben.
HOLD = Transfer("hold", "ann", "ben", 5, flags=TransferFlag.PENDING)
POST = Transfer("post", "", "", None, flags=TransferFlag.POST_PENDING, target_id="hold")
VOID = Transfer("void", "", "", None, flags=TransferFlag.VOID_PENDING, target_id="hold")
PAID = Transfer("paid", "ann", "ben", 7)


@pytest.mark.parametrize(
    ("lost", "since", "said"),
    [
        ([POST], [], [(TransferFate.LOST, "hold")]),
        ([VOID], [], [(TransferFate.LOST, "hold")]),
        ([POST], [replace(POST, id="post-2")], [(TransferFate.OTHERWISE, None)]),
        ([POST], [VOID], [(TransferFate.DECIDE, None)]),
        ([VOID], [POST], [(TransferFate.OTHERWISE, None)]),
        ([replace(HOLD, id="h2"), replace(POST, target_id="h2")], [], [(TransferFate.LOST, None)] * 2),
        ([replace(HOLD, id="h2"), replace(VOID, target_id="h2")], [], [(TransferFate.NOTHING, None)] * 2),
        ([PAID], [PAID], [(TransferFate.AGAIN, None)]),
        ([PAID], [replace(PAID, amount=8)], [(TransferFate.OTHERWISE, None)]),
        ([PAID], [replace(PAID, id="paid-2")], [(TransferFate.DECIDE, None)]),
        # `raftpay pay --retry-refused` gives a refused payment an id of its own.
        ([PAID], [replace(PAID, id=next_id("paid"))], [(TransferFate.AGAIN, None)]),
    ],
)
def test_what_is_said_of_a_lost_transfer(
    lost: list[Transfer], since: list[Transfer], said: list[tuple[TransferFate, str | None]]
) -> None:
    old, new = Told(), Told()
    for told in (old, new):
        told.ledger.apply(Command(1, [CreateAccounts([Account("ann", "EUR"), Account("ben", "EUR")])]))
        assert told.results([HOLD]) == [CreateTransferResult.CREATED]
    assert set(old.results(lost)) == {CreateTransferResult.CREATED}
    new.ledger.apply(Command(SECOND, []))
    assert set(new.results(since)) <= {CreateTransferResult.CREATED}

    found = compare(old, new)

    assert [(finding.fate, finding.hold and finding.hold.id) for finding in found] == said


@pytest.mark.parametrize(("lost", "fate"), [(POST, TransferFate.LOST), (VOID, TransferFate.NOTHING)])
def test_a_reservation_that_is_due_expires_before_anybody_can_post_it(lost: Transfer, fate: TransferFate) -> None:
    """A closed ledger has no time: it is pending until the ledger is opened."""
    old, new = Told(), Told()
    for told in (old, new):
        told.ledger.apply(Command(1, [CreateAccounts([Account("ann", "EUR"), Account("ben", "EUR")])]))
        told.results([replace(HOLD, timeout_s=600)])
    assert old.results([lost]) == [CreateTransferResult.CREATED]

    (found,) = compare_transfers(old.ledger, new.ledger, certain_until=TIME_MAX, now_ns=601 * SECOND)

    assert (found.fate, found.hold) == (fate, None)


@pytest.mark.parametrize(
    ("now", "fates"),
    [
        (
            "c0ffee 3 0 2 2026-03/wages.csv",
            [TransferFate.OTHERWISE, TransferFate.DECIDE, TransferFate.DECIDE, TransferFate.DECIDE],
        ),
        (
            "c0ffee 3 0 2 2026-02/copy.csv",
            [TransferFate.OTHERWISE, TransferFate.AGAIN, TransferFate.LOST, TransferFate.AGAIN],
        ),
    ],
)
def test_the_wages_of_march_do_not_pass_for_those_of_february(now: str, fates: list[TransferFate]) -> None:
    """Both were the second run of their file, and so have the same ids."""
    old, new = Told(), Told()
    wages = [Transfer(f"c0ffee:2:{line}", "ann", "ben", line) for line in (2, 3)]
    retry = Transfer(next_id("c0ffee:2:4"), "ann", "ben", 4)
    accounts = [Account("ann", "EUR"), Account("ben", "EUR"), Account(FILES, CURRENCY), Account(RUNS, CURRENCY)]
    for told in (old, new):
        told.ledger.apply(Command(1, [CreateAccounts(accounts)]))
    old.results([register_record("run:c0ffee:2", "c0ffee 3 0 2 2026-02/wages.csv"), *wages, retry])
    new.ledger.apply(Command(SECOND, []))
    new.results([register_record("run:c0ffee:2", now), wages[0], retry])

    found = compare(old, new)

    assert [finding.fate for finding in found] == fates
    assert ("2026-02/wages.csv" in found[0].why) == (TransferFate.DECIDE in fates)
