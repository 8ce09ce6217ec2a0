"""Into which file of a report each lost thing goes, and which command a decision offers."""

import csv
import json
from datetime import date

import pytest
from msgspec.structs import replace

from raftpay.errors import ConfigError, StorageError
from raftpay.ledger import (
    TIME_MAX,
    Access,
    Account,
    AuditEvent,
    Condition,
    CreateAccounts,
    CreateTransactions,
    CreateTransfers,
    Operate,
    OperatorAction,
    Transaction,
    Transfer,
    UpdateAccount,
)
from raftpay.ledger import TransferFlag as Flag
from raftpay.payment_files.register import FILES, RUNS
from raftpay.reconcile.comparison import TransferFate
from raftpay.reconcile.mistakes import MistakeFilter
from raftpay.reconcile.report import ReportFiles, reconcile
from tests.reconcile.parted_ledgers import ACTIONS, DAY_NS, HOLD, OTHER, POST, applied, chain, has, parted, send, whole
from tests.tables import case, table

CY = Account("cy", "EUR")
OPEN = CreateAccounts([CY])
GIFT = Transfer("gift", "bank", "cy", 5)
LATER = Transfer("later", "eve", "bank", 2)
TAKES_ALL = replace(LATER, flags=Flag.BALANCING_DEBIT)
REFUND = Transfer("refund", "", "", 1, flags=Flag.REVERSAL, target_id="other")
KEPT_HOLD = replace(OTHER, flags=Flag.PENDING | Flag.MAKER_ONLY)
# If it was made since the loss, it may have replaced OTHER.
INSTEAD = replace(OTHER, id="instead")
FREEZE = Operate(OperatorAction.FREEZE, "cy")


def write(folder, old, new, *, certain_until=TIME_MAX, **options):
    with ReportFiles(folder / "lost.csv") as files:
        summary = reconcile(old, new, certain_until=certain_until, now_ns=new.time, files=files, **options)
    return files, summary


def rows(file):
    lines = file.path.read_text().splitlines() if file.count else []
    if file.path.suffix == ".jsonl":
        return [event for line in lines for event in json.loads(line).values()]
    return list(csv.DictReader(lines))


def places(files):
    """Each id after its file, in the order in which they are loaded. A decision without a command is "manual"."""
    loadable = [
        f"{name} {row['id']}" for name in ("accounts", "payments", "rest") for row in rows(getattr(files, name))
    ]
    decisions = [f"{'command' if row['command'] else 'manual'} {row['id']}" for row in rows(files.decisions)]
    return loadable + decisions


def commands(files):
    return [row["command"].removeprefix("raftpay ") for row in rows(files.decisions)]


@table(
    "lost, since, expected",
    {
        "an account": ([OPEN, GIFT], [], ["accounts cy", "payments gift"]),
        "an account with metadata": (
            [CreateAccounts([replace(CY, metadata={"k": "v"})]), GIFT],
            [],
            ["rest cy", "rest gift"],
        ),
        "a payment with metadata": ([replace(OTHER, metadata={"k": "v"}), LATER], [], ["rest other", "rest later"]),
        "a transaction": ([whole("x", OTHER), LATER, HOLD], [], ["payments hold", "rest x", "rest later"]),
        "a doubtful transaction": ([whole("x", OTHER, LATER)], [INSTEAD], ["command x/0", "manual x/1"]),
        "a hold that its maker keeps": ([KEPT_HOLD], [], ["manual other"]),
        "a transaction with a hold that its maker keeps": (
            [whole("x", LATER, KEPT_HOLD)],
            [],
            ["manual x/0", "manual x/1"],
        ),
        "a transaction with a lost target": ([OTHER, whole("x", REFUND)], [], ["payments other", "command x/0"]),
        "a transaction whose target is there": ([OTHER, whole("x", REFUND)], [OTHER], ["rest x"]),
        "a transaction of which one leg is there": (
            [whole("x", LATER, OTHER)],
            [whole("x", HOLD)],
            ["manual x/0", "manual x/1"],
        ),
        "another payment has its id": ([OTHER], [replace(OTHER, amount=9)], ["manual other"]),
        "a transaction has its id": ([OTHER], [whole("other", HOLD)], ["manual other"]),
        "the note that a file is paid": ([Transfer("done:a:1", FILES, RUNS, 0)], [], []),
        "a payment with the id of a file's note": ([replace(OTHER, id="done:a:1")], [], ["payments done:a:1"]),
        "a payment after a decision": ([OTHER, LATER], [INSTEAD], ["payments later", "command other"]),
        "a payment that takes the balance after a decision": (
            [OTHER, TAKES_ALL, Transfer("last", "ben", "eve", 3)],
            [INSTEAD],
            ["command other", "command later", "command last"],
        ),
        "a condition after a decision": (
            [OTHER, whole("x", HOLD, conditions=[Condition("eve", balance_min=1)])],
            [INSTEAD],
            ["command other", "command x/0"],
        ),
        "after a transaction without a command": (
            [whole("x", KEPT_HOLD), TAKES_ALL],
            [],
            ["manual x/0", "manual later"],
        ),
        "after what waits for a decision without a command": (
            [KEPT_HOLD, TAKES_ALL, Transfer("last", "ben", "bank", 3)],
            [],
            ["manual other", "manual later", "manual last"],
        ),
        "it has no command, although what it waits for has": (
            [OTHER, whole("x", TAKES_ALL, KEPT_HOLD)],
            [INSTEAD],
            ["command other", "manual x/0", "manual x/1"],
        ),
        "what is there again waits for nothing": ([KEPT_HOLD, TAKES_ALL], [TAKES_ALL], ["manual other"]),
        "the linked records of a file": (
            [chain(*(Transfer(f"name:{name}", FILES, RUNS, 0) for name in "ab"))],
            [],
            ["payments name:a", "payments name:b"],
        ),
        "the capture of a hold without a command": (
            [KEPT_HOLD, replace(POST, target_id="other", amount=1)],
            [],
            ["manual other", "manual post"],
        ),
        "the refund of a chain": ([chain(OTHER, LATER), REFUND], [], ["manual other", "manual later", "manual refund"]),
        "the refund of a chain, in a transaction": (
            [chain(OTHER, LATER), whole("x", REFUND)],
            [],
            ["manual other", "manual later", "manual x/0"],
        ),
        "after what no command can express": (
            [replace(OTHER, metadata={"k=": "v"}), TAKES_ALL],
            [INSTEAD],
            ["manual other", "manual later"],
        ),
        "one of two earlier decisions has no command": (
            [Transfer("a", "bank", "ben", 9), chain(OTHER, REFUND), TAKES_ALL],
            [Transfer("b", "bank", "ben", 9)],
            ["command a", "manual other", "manual refund", "manual later"],
        ),
        "after a transaction with a command": (
            [whole("x", OTHER, HOLD), TAKES_ALL],
            [INSTEAD],
            ["command x/0", "manual x/1", "command later"],
        ),
    },
)
def test_a_lost_request_is_written_to_the_simplest_file_that_can_bring_it_back_safely(tmp_path, lost, since, expected):
    files, summary = write(tmp_path, *parted(lost, since))

    assert places(files) == expected
    assert summary.is_good == (not expected)


@table(
    "lost, since, mistakes, expected",
    {
        "no mistake is named": ([OPEN], [], [], ["manual cy"]),
        "it is the mistake": ([OPEN], [], ["cy"], []),
        "a payment is the mistake": ([OPEN, OTHER], [], ["other"], ["accounts cy"]),
        "it was frozen too": ([OPEN, FREEZE, OTHER], [], ["other"], ["accounts cy", "manual cy"]),
        "it is frozen now": ([OPEN, OTHER], [OPEN, FREEZE], ["other"], ["manual cy"]),
    },
)
def test_after_a_restore_to_a_point_in_time_an_account_comes_back_only_if_the_mistake_is_something_else(
    tmp_path, lost, since, mistakes, expected
):
    files, _ = write(tmp_path, *parted(lost, since), mistake_filter=MistakeFilter(mistakes))

    assert places(files) == expected
    assert files.of_accounts == expected.count("manual cy")


def limit(amount):
    return Operate(OperatorAction.FORCE_OVERDRAFT_LIMIT, "ann", amount)


def overdraw(amount):
    return Transfer("spent", "ann", "ben", 100 + amount)


@table(
    "lost, since, command, precedes_payments",
    {
        "frozen": case([OPEN, FREEZE], [OPEN], "account freeze cy", precedes_payments=False),
        "not frozen": case([OPEN], [OPEN, FREEZE], "account unfreeze cy", precedes_payments=True),
        "not closed": case(
            [], [replace(OTHER, amount=0, flags=Flag.PENDING | Flag.CLOSING_DEBIT)], "", precedes_payments=True
        ),
        "another code": case([OPEN], [CreateAccounts([replace(CY, code=7)])], "", precedes_payments=True),
        "a higher limit": case([limit(9), overdraw(9)], [], "account limit ann 9 --minor", precedes_payments=True),
        "a limit below its debt": case(
            [limit(9), overdraw(9), limit(1)],
            [limit(9)],
            "account limit ann 1 --minor --force",
            precedes_payments=False,
        ),
        "other metadata": case(
            [UpdateAccount("ann", {"a": "1"})],
            [UpdateAccount("ann", {"a": "2", "b": "3"})],
            "account update ann --metadata=a=1 --remove=b",
            precedes_payments=True,
        ),
        "metadata that no command can express": case(
            [UpdateAccount("ann", {"a=": "1"})], [], "", precedes_payments=True
        ),
    },
)
def test_an_altered_account_gets_the_command_that_makes_it_what_it_was_if_there_is_one(
    tmp_path, lost, since, command, precedes_payments
):
    files, summary = write(tmp_path, *parted(lost, since))

    assert commands(files) == [command]
    assert files.of_accounts == precedes_payments
    assert summary.altered_accounts.count == 1
    assert summary.missing_accounts.count == 0


@table(
    "lost, command",
    {
        "with all details": (
            replace(OTHER, code=7, reference="r", metadata={"k": "v"}, value_date=date(1970, 1, 2)),
            "transfer dan eve 1 --minor --id other --value-date=1970-01-02 --code 7 --reference=r --metadata=k=v",
        ),
        "a hold": (
            replace(OTHER, flags=Flag.PENDING, timeout_s=9),
            "transfer dan eve 1 --minor --id other --pending --timeout 9",
        ),
        "a capture": (
            replace(POST, flags=Flag.POST_PENDING | Flag.KEEP_REST),
            "transfer --post hold 30 --minor --id post --keep-rest",
        ),
        "an adjustment": (replace(POST, flags=Flag.ADJUST), "transfer --adjust hold 30 --minor --id post"),
        "a void": (replace(POST, amount=None, flags=Flag.VOID_PENDING), "transfer --void hold --id post"),
        "an import": (replace(OTHER, flags=Flag.IMPORTED, timestamp=DAY_NS), ""),
        "metadata that no command can express": (replace(OTHER, metadata={"k=": "v"}), ""),
        "an admin's action": (ACTIONS[-1], ""),
    },
)
def test_a_doubtful_transfer_gets_a_command_only_if_that_can_send_it_unchanged(tmp_path, lost, command):
    old, new = parted([], shared=[HOLD])
    send(old, lost, after=3 * DAY_NS)

    files, _ = write(tmp_path, old, new, certain_until=0)

    assert commands(files) == [command]


def test_a_payment_keeps_its_value_date_and_the_decimals_of_its_unit(tmp_path):
    accounts = CreateAccounts([Account(name, "USDC") for name in "ab"])
    old, new = parted([Transfer("coins", "a", "b", 1_500_000), POST, LATER], shared=[ACTIONS[2], accounts, HOLD])
    send(old, replace(OTHER, value_date=date(1970, 1, 2)), after=3 * DAY_NS)

    files, summary = write(tmp_path, old, new)

    assert [row["amount"] for row in rows(files.payments) + rows(files.decisions)] == ["1.500000", "0.02", "0.30"]
    assert files.payments.options == ["--exponent", "USDC=6"]
    assert rows(files.rest)[0]["value_date"] == "1970-01-02"
    assert summary.transfers[TransferFate.LOST].amounts == {"USDC": 1_500_000, "EUR": 3}
    assert summary.open_holds.first == ["hold"]


def test_a_report_is_neither_replaced_nor_lost_in_silence(tmp_path):
    ledgers = parted([OTHER])
    write(tmp_path, *ledgers)

    with pytest.raises(ConfigError, match="is not replaced"):
        write(tmp_path, *ledgers)
    with pytest.raises(StorageError, match="cannot be written"):
        write(tmp_path / "nowhere", *ledgers)


@table(
    "lost, metadata",
    {
        "its own": (Transaction("x", [replace(LATER, id="", metadata={"leg": "2"})], metadata={"k": "v"}), {"k": "v"}),
        "a reversal's own": (Transaction("x", [], metadata={"leg": "2"}, reverses="first"), {"leg": "2"}),
        "what a reversal has inherited": (Transaction("x", [], reverses="first"), None),
    },
)
def test_a_lost_transaction_is_sent_with_its_own_metadata_only(tmp_path, lost, metadata):
    first = whole("first", *(replace(OTHER, metadata={"leg": leg}) for leg in "01"))

    files, _ = write(tmp_path, *parted([CreateTransactions([lost])], shared=[first]))

    assert [row.get("metadata") for row in rows(files.rest)] == [metadata]


def test_a_decision_that_must_wait_says_for_what_and_gets_its_command_once_that_is_back(tmp_path):
    old, new = parted([chain(OTHER, LATER), REFUND])
    files, _ = write(tmp_path, old, new)
    assert "It must come after other: reconcile again" in rows(files.decisions)[-1]["why"]
    files.decisions.path.unlink()

    send(new, chain(OTHER, LATER))

    files, _ = write(tmp_path, old, new)
    assert places(files) == ["command refund"]


@table(
    "lost, since, why",
    {
        "it only waits": (
            [OTHER, TAKES_ALL, Transfer("last", "ben", "bank", 3)],
            [INSTEAD],
            "It must come after later",
        ),
        "a transaction has its id": ([OTHER], [whole("other", HOLD)], "A transaction has its id now"),
        "another payment has its id": ([OTHER], [replace(OTHER, amount=9)], "stands for another transfer now"),
        "another leg is there": ([whole("x", LATER, OTHER)], [whole("x", HOLD)], "Its leg x/0 was made otherwise"),
        "one leg is doubtful, and one unsafe": (
            [whole("x", OTHER, KEPT_HOLD)],
            [INSTEAD],
            "only its maker can send it again",
        ),
        "it waits, and is unsafe itself": (
            [KEPT_HOLD, whole("x", TAKES_ALL, KEPT_HOLD)],
            [],
            "only its maker can send it again",
        ),
    },
)
def test_a_decision_ends_with_its_gravest_reason(tmp_path, lost, since, why):
    files, _ = write(tmp_path, *parted(lost, since))

    assert rows(files.decisions)[-1]["why"].endswith(why)


@pytest.mark.parametrize("step", [1, -1], ids=["lost leg first", "lost leg last"])
@table(
    "leg, then, since",
    {
        "its id is taken": (OTHER, [], [OTHER]),
        "its hold was released": (replace(OTHER, flags=Flag.PENDING), [Transfer.void("void", "other")], []),
    },
)
def test_a_payment_waits_for_a_transaction_of_which_only_one_leg_is_owed(tmp_path, leg, then, since, step):
    legs = [Transfer("top-up", "bank", "ann", 50), leg][::step]
    lost = [CreateTransactions([Transaction("x", legs)], "app"), *then, Transfer("spend", "ann", "ben", 150)]

    files, _ = write(tmp_path, *parted(lost, since))

    assert places(files)[-1] == "manual spend"
    assert "It must come after top-up" in rows(files.decisions)[-1]["why"]


@pytest.mark.parametrize("owed", [OTHER, KEPT_HOLD], ids=["beside a payment", "beside a hold"])
def test_a_payment_waits_for_a_transaction_whose_funding_leg_has_lost_its_id(tmp_path, owed):
    top_up = Transfer("top-up", "bank", "ann", 50)
    lost = [CreateTransactions([Transaction("x", [owed, top_up])], "app"), Transfer("spend", "ann", "ben", 150)]

    files, _ = write(tmp_path, *parted(lost, [replace(top_up, credit_account="dan")]))

    assert places(files)[-1] == "manual spend"


def test_only_apply_brings_back_a_payment_whose_funding_leg_was_paid_under_a_new_id(tmp_path):
    top_up = Transfer("top-up", "bank", "ann", 50)
    lost = [CreateTransactions([Transaction("x", [top_up, OTHER])], "app"), Transfer("spend", "ann", "ben", 150)]
    old, new = parted(lost, [OTHER, replace(top_up, id="top-up-2")])

    files, _ = write(tmp_path, old, new)
    applied(old, new)

    assert rows(files.decisions)[-1]["why"].endswith("reconcile again when that is back")
    assert has(new, "top-up", "spend") == ["spend"]


def test_only_the_open_hold_of_a_limited_token_must_be_sent_by_that_token(tmp_path):
    shop = AuditEvent("root", "add_access shop", Access("shop", "payer", b"1", "d"))
    lost = CreateTransfers([OTHER, replace(OTHER, id="hold", flags=Flag.PENDING)], "shop")

    files, _ = write(tmp_path, *parted([lost], shared=[shop]))

    assert places(files) == ["payments other", "manual hold"]


def test_the_payments_of_an_unaffected_account_do_not_wait_for_what_a_mistake_has_funded(tmp_path):
    lost = [OTHER, Transfer("on", "eve", "ann", 1), Transfer("own", "ann", "ben", 5)]

    files, _ = write(tmp_path, *parted(lost), mistake_filter=MistakeFilter(["other"], ["ann"]))

    assert places(files) == ["payments own", "manual on"]


def test_the_summary_is_the_same_without_files(tmp_path):
    ledgers = parted([OPEN, whole("x", GIFT), OTHER])

    summary = reconcile(*ledgers, certain_until=TIME_MAX, now_ns=1, mistake_filter=MistakeFilter(["other"]))

    _, with_files = write(tmp_path, *ledgers, mistake_filter=MistakeFilter(["other"]))
    assert summary == with_files


@pytest.mark.parametrize(("name", "rest"), [("lost.csv", "lost.jsonl"), ("lost.jsonl", "lost.rest.jsonl")])
def test_the_file_of_transactions_never_replaces_that_of_payments(tmp_path, name, rest):
    with ReportFiles(tmp_path / name) as files:
        reconcile(*parted([HOLD, whole("x", OTHER)]), certain_until=TIME_MAX, now_ns=1, files=files)

    assert {path.name for path in tmp_path.iterdir()} == {name, rest}
