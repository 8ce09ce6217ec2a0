"""After a restore to an earlier point, `reconcile` brings back neither the mistakes nor what depended on them."""

from collections.abc import Sequence

import pytest
from msgspec.structs import replace

from raftpay.errors import ConfigError
from raftpay.model import (
    TIME_MAX,
    Account,
    AccountFlag,
    Command,
    CreateAccounts,
    CreateTransferResult,
    CreateTransfers,
    Operate,
    OperatorAction,
    Transfer,
    TransferFlag,
)
from raftpay.recovery.reconcile.comparison import TransferFate
from raftpay.recovery.reconcile.mistakes import MistakeFilter
from raftpay.recovery.reconcile.report import ReconcileSummary, reconcile
from tests.recovery.reconcile.told_ledger import Told

MISTAKE = Transfer("mistake", "firm", "ann", 1_000)
UNRELATED = Transfer("unrelated", "dan", "eve", 3)
SPENT = Transfer("spent", "ann", "ben", 5)


def ledgers(lost: Sequence[Transfer]) -> tuple[Told, Told]:
    """Before and after a restore that left these transfers out."""
    old, new = Told(), Told()
    accounts = [Account(name, "EUR") for name in ("firm", "ann", "ben", "dan", "eve")]
    accounts.append(Account("prepaid", "EUR", flags=AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS))
    for told in (old, new):
        told.ledger.apply(Command(1, [CreateAccounts(accounts)]))
    assert set(old.results(list(lost))) == {CreateTransferResult.CREATED}
    return old, new


def compare(old: Told, new: Told, mistake_filter: MistakeFilter) -> tuple[ReconcileSummary, list[str]]:
    """Also returns the ids of the transfers that come back without a decision."""
    found = reconcile(old.ledger, new.ledger, certain_until=TIME_MAX, now_ns=1, mistake_filter=mistake_filter)
    return found, found.transfers[TransferFate.LOST].first


@pytest.mark.parametrize(
    ("lost", "withheld"),
    [
        ([MISTAKE, SPENT, Transfer("passed-on", "ben", "firm", 5)], ["spent", "passed-on"]),
        ([SPENT, MISTAKE, Transfer("wage", "firm", "ben", 5), Transfer("gift", "ben", "ann", 5)], []),
        ([MISTAKE, Transfer("refund", "ben", "firm", 1_000), Transfer("wage", "firm", "ben", 5)], ["refund"]),
        ([MISTAKE, Transfer("back", "", "", None, flags=TransferFlag.REVERSAL, target_id="mistake")], ["back"]),
        (
            [
                replace(MISTAKE, flags=TransferFlag.PENDING),
                Transfer("post", "", "", None, flags=TransferFlag.POST_PENDING, target_id="mistake"),
            ],
            ["post"],
        ),
        (
            [
                Transfer("funds", "ben", "prepaid", 1_500),
                replace(MISTAKE, debit_account="prepaid"),
                Transfer("sweep", "prepaid", "ben", 9_999, flags=TransferFlag.BALANCING_DEBIT),
            ],
            ["sweep"],
        ),
    ],
)
def test_all_comes_back_but_the_mistake_and_what_depended_on_it(lost: list[Transfer], withheld: list[str]) -> None:
    old, new = ledgers([*lost, UNRELATED])

    found, brought_back = compare(old, new, MistakeFilter(["mistake"]))

    assert brought_back == [one.id for one in (*lost, UNRELATED) if one.id not in ("mistake", *withheld)]
    assert (found.transfers[TransferFate.UNDONE].first, found.transfers[TransferFate.DECIDE].first) == (
        ["mistake"],
        withheld,
    )


def test_the_rest_of_a_linked_chain_stays_undone() -> None:
    old, new = ledgers([SPENT])
    chain = [replace(MISTAKE, flags=TransferFlag.LINKED), replace(UNRELATED, id="fee"), UNRELATED]
    old.apply(Command(100, [CreateTransfers(chain)]))

    assert compare(old, new, MistakeFilter(["mistake"]))[1] == ["spent", "unrelated"]


def test_nothing_comes_back_until_the_mistakes_are_named() -> None:
    old, new = ledgers([MISTAKE, UNRELATED])
    changes = [Operate(OperatorAction.SET_OVERDRAFT_LIMIT, "prepaid", 99), Operate(OperatorAction.FREEZE, "eve")]
    old.apply(Command(100, [CreateAccounts([Account("new", "EUR")]), *changes]))

    found, brought_back = compare(old, new, MistakeFilter([], known=["mistake"]))

    assert (found.is_good, brought_back) == (False, [])
    assert found.transfers[TransferFate.DECIDE].first == ["mistake", "unrelated"]


@pytest.mark.parametrize(
    ("mistake_filter", "expected"),
    [
        (MistakeFilter(["mist*"]), ["unrelated"]),
        (MistakeFilter(["firm"]), ["unrelated"]),
        (MistakeFilter(["unrelated"], known=["mistake", "mistake-2"]), []),
        (MistakeFilter(["mist*"], ["ann"]), ["spent", "unrelated"]),
    ],
)
def test_ways_to_name_mistakes(mistake_filter: MistakeFilter, expected: list[str]) -> None:
    old, new = ledgers([MISTAKE, replace(MISTAKE, id="mistake-2"), SPENT, UNRELATED])

    assert compare(old, new, mistake_filter)[1] == expected


def test_an_account_that_is_named_as_a_mistake_is_reported_as_neither_missing_nor_altered() -> None:
    old, new = ledgers([UNRELATED])
    opened = CreateAccounts([Account("wrong", "EUR"), Account("right", "EUR")])
    old.apply(Command(100, [opened, Operate(OperatorAction.FREEZE, "ann"), Operate(OperatorAction.FREEZE, "ben")]))

    summary, _ = compare(old, new, MistakeFilter(["wrong", "ann"]))

    assert summary.missing_accounts.first == ["right"]
    assert summary.altered_accounts.first == ["ben"]


def test_a_mistyped_id_is_refused() -> None:
    old, new = ledgers([MISTAKE, UNRELATED])

    with pytest.raises(ConfigError, match="mistaek matches nothing"):
        compare(old, new, MistakeFilter(["mistaek"]))


@pytest.mark.parametrize(("since", "is_good"), [([UNRELATED], True), ([MISTAKE, UNRELATED], False)])
def test_all_is_well_only_while_the_mistake_stays_undone(since: list[Transfer], is_good: bool) -> None:
    old, new = ledgers([MISTAKE, UNRELATED])
    new.apply(Command(100, [CreateTransfers(since)]))

    assert compare(old, new, MistakeFilter(["mistake"]))[0].is_good == is_good
