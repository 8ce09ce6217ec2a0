"""After a restore to an earlier point, `reconcile` brings back neither the mistakes nor what depended on them."""

from collections.abc import Sequence
from pathlib import Path

import pytest
from msgspec.structs import replace

from raftpay.errors import ConfigError
from raftpay.ledger import (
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
from raftpay.reconcile.comparison import TransferFate
from raftpay.reconcile.mistakes import MistakeFilter
from raftpay.reconcile.report import ReconcileSummary, ReportFiles, reconcile
from tests.reconcile.commands import column
from tests.reconcile.told_ledger import Told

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


def compare(old: Told, new: Told, mistake_filter: MistakeFilter, folder: Path) -> tuple[ReconcileSummary, list[str]]:
    """Also returns the ids of everything that a file or a command brings back."""
    with ReportFiles(folder / "lost.csv") as files:
        found = reconcile(
            old.ledger, new.ledger, certain_until=TIME_MAX, now_ns=1, files=files, mistake_filter=mistake_filter
        )
    decisions = zip(column(files.decisions.path, "id"), column(files.decisions.path, "command"), strict=True)
    commands = [id_ for id_, command in decisions if command]
    return found, [*column(files.accounts.path, "id"), *column(files.payments.path, "id"), *commands]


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
def test_all_comes_back_but_the_mistake_and_what_depended_on_it(
    tmp_path: Path, lost: list[Transfer], withheld: list[str]
) -> None:
    old, new = ledgers([*lost, UNRELATED])

    found, brought_back = compare(old, new, MistakeFilter(["mistake"]), tmp_path)

    assert brought_back == [one.id for one in (*lost, UNRELATED) if one.id not in ("mistake", *withheld)]
    assert (found.transfers[TransferFate.UNDONE].first, found.transfers[TransferFate.DECIDE].first) == (
        ["mistake"],
        withheld,
    )


def test_the_rest_of_a_linked_chain_stays_undone(tmp_path: Path) -> None:
    old, new = ledgers([SPENT])
    chain = [replace(MISTAKE, flags=TransferFlag.LINKED), replace(UNRELATED, id="fee"), UNRELATED]
    old.apply(Command(100, [CreateTransfers(chain)]))

    assert compare(old, new, MistakeFilter(["mistake"]), tmp_path)[1] == ["spent", "unrelated"]


def test_nothing_comes_back_until_the_mistakes_are_named(tmp_path: Path) -> None:
    old, new = ledgers([MISTAKE, UNRELATED])
    changes = [Operate(OperatorAction.SET_OVERDRAFT_LIMIT, "prepaid", 99), Operate(OperatorAction.FREEZE, "eve")]
    old.apply(Command(100, [CreateAccounts([Account("new", "EUR")]), *changes]))

    found, brought_back = compare(old, new, MistakeFilter([], known=["mistake"]), tmp_path)

    assert (found.is_good, brought_back) == (False, [])
    assert column(tmp_path / "lost.decide.csv", "id") == ["eve", "prepaid", "new", "mistake", "unrelated"]


@pytest.mark.parametrize(
    ("mistake_filter", "expected"),
    [
        (MistakeFilter(["mist*"]), ["unrelated"]),
        (MistakeFilter(["firm"]), ["unrelated"]),
        (MistakeFilter(["unrelated"], known=["mistake", "mistake-2"]), []),
        (MistakeFilter(["mist*"], ["ann"]), ["spent", "unrelated"]),
    ],
)
def test_ways_to_name_mistakes(tmp_path: Path, mistake_filter: MistakeFilter, expected: list[str]) -> None:
    old, new = ledgers([MISTAKE, replace(MISTAKE, id="mistake-2"), SPENT, UNRELATED])

    assert compare(old, new, mistake_filter, tmp_path)[1] == expected


def test_a_mistyped_id_writes_no_file(tmp_path: Path) -> None:
    old, new = ledgers([MISTAKE, UNRELATED])

    with pytest.raises(ConfigError, match="mistaek matches nothing"):
        compare(old, new, MistakeFilter(["mistaek"]), tmp_path)

    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize(("since", "is_good"), [([UNRELATED], True), ([MISTAKE, UNRELATED], False)])
def test_all_is_well_only_while_the_mistake_stays_undone(tmp_path: Path, since: list[Transfer], is_good: bool) -> None:
    old, new = ledgers([MISTAKE, UNRELATED])
    new.apply(Command(100, [CreateTransfers(since)]))

    assert compare(old, new, MistakeFilter(["mistake"]), tmp_path)[0].is_good == is_good
