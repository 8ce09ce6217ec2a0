"""What a file means when it comes back: the same, altered, cut off, renamed, or next month's. Nobody is paid twice."""

import asyncio
import os
import re
import resource
import shlex
import subprocess
import unicodedata
from concurrent.futures import ThreadPoolExecutor
from hashlib import blake2b
from itertools import pairwise
from pathlib import Path

import pytest
from msgspec import msgpack

from raftpay.client import AsyncClient
from raftpay.ledger import (
    Account,
    CreateAccounts,
    CreateTransfers,
    Transfer,
    TransferFlag,
    TransferQuery,
)
from raftpay.payment_files import PayOptions, PayRun
from raftpay.payment_files.register import FileRegister, FileRun, register_record
from raftpay.payment_files.versions import EarlierPayments
from raftpay.protocol import Operations
from raftpay.protocol.recovery import LossInfo
from raftpay.server.writes.account_scope import USED_BY_BATCH, scope_violation
from raftpay.server.writes.requests import check_create_transfers
from tests.payment_files.back_office import DAY_NS, HEADER, Office
from tests.payment_files.dialects import workbook
from tests.payment_files.scripted_node import Fate

SALARIES = HEADER + "firm,ann,1000,EUR,salary\nfirm,bob,1000,EUR,salary\n"


def test_the_same_salaries_next_month_are_paid_when_somebody_says_so(office: Office) -> None:
    first, again = office.pay(SALARIES), office.pay()

    assert (first, again) == (0, 6)
    assert "All of this file was paid by" in office.said
    assert "--run NAME" in office.said
    assert office.pay(None, "--run", "december") == 0
    assert office.pay(None, "--run", "december") == 6
    assert office.pay() == 6
    assert office.has("ann", "bob") == [2000, 2000]


def test_after_a_lost_reply_nobody_is_told_that_nothing_was_paid(office: Office) -> None:
    """The advice for that case is to pay everything under another name."""
    office.node.script = lambda number: Fate.DROP_AFTER if number == 1 else Fate.ANSWER
    codes = [office.pay(SALARIES + "poor,cho,5,EUR,salary\nlate,cho,5,EUR,salary\n")]
    said = office.said
    office.fund()
    office.node.script = lambda number: Fate.DROP_AFTER if number == lost else Fate.ANSWER
    lost = office.node.requests + 2
    codes.append(office.pay(None, "--retry-refused"))

    assert codes == [1, 1]
    assert office.has("ann", "bob", "cho") == [1000, 1000, 5]
    assert "No payment was made now" not in said + office.said


def test_a_payment_made_before_the_majority_was_lost_is_not_denied(office: Office) -> None:
    """It was in one request with a payment that existed already, which is then looked up."""
    office.pay(WAGES)
    office.pay(WAGES + "w3,firm,cho,1000,EUR,wage\n")
    office.node.script = lambda _: Fate.UNAVAILABLE if "w3" in office.node.created else Fate.ANSWER

    assert office.pay(None, *office.answer(), "--patience", "0.3") == 5
    assert office.has("cho") == [1000]


def test_a_payment_made_by_the_command_before_is_not_denied(office: Office) -> None:
    node = office.node
    office.pay(SALARIES)
    office.pay(SALARIES + "firm,cho,1000,EUR,salary\n")
    rest = office.answer()
    # All is paid, but the end cannot be recorded.
    node.are_notes_scripted = True
    node.script = lambda _: Fate.UNAVAILABLE if len(node.created) == 3 else Fate.ANSWER
    codes = [office.pay(None, *rest, "--patience", "0.3")]
    node.are_notes_scripted, answered = False, node.requests + 1

    # The payments of the earlier version are found, but cannot be read.
    node.script = lambda number: Fate.ANSWER if number <= answered else Fate.UNAVAILABLE
    codes.append(office.pay(None, *rest, "--patience", "0.3"))

    assert codes == [5, 5]
    assert office.has("cho") == [1000]


def test_a_payer_whose_access_is_revoked_hears_what_was_paid(office: Office) -> None:
    office.node.script = lambda number: Fate.ANSWER if number == 1 else Fate.INVALID

    assert office.pay(SALARIES + "poor,cho,5,EUR,salary\n", "--batch", "1") == 5
    assert "the cluster refused lines 3-3: " in office.said
    assert "1 lines are known to be in the ledger" in office.said
    assert office.has("ann", "bob") == [1000, 0]


def test_who_may_not_pay_is_told_that_nothing_was_sent(office: Office) -> None:
    office.node.are_notes_scripted, office.node.script = True, lambda _: Fate.INVALID
    codes = [office.pay(SALARIES)]
    assert "nothing was sent now: the cluster refused" in office.said
    office.node.script = lambda _: Fate.ANSWER
    office.apply(CreateAccounts([Account("raftpay:files", "EUR")]))
    codes.append(office.pay())
    assert "no payment was sent" in office.said

    assert codes == [2, 2]
    assert office.has("ann", "bob") == [0, 0]


def test_a_payee_cannot_forge_what_the_register_says(office: Office) -> None:
    """His history shows him the ids of what he was paid, and so the name of the file's."""
    office.pay(SALARIES)
    history = office.node.created[-1].split(":")[0]
    begun = office.node.ledger.lookup_transfers([f"run:{history}:1"])[0]
    assert begun is not None
    office.apply(CreateTransfers([Transfer(f"run:{history}:2", "bob", "ann", 0, reference=begun.reference)]))

    assert office.pay() == 6
    assert office.pay(None, "--run", "december") == 5
    assert "nothing was sent now" in office.said
    assert office.has("ann", "bob") == [1000, 1000]


def test_a_new_name_for_each_attempt_pays_nobody_twice(office: Office) -> None:
    office.pay(SALARIES)
    office.node.script = lambda _: Fate.DROP_AFTER
    interrupted = office.pay(None, "--run", "dec-1", "--patience", "0.3")
    office.node.script = lambda _: Fate.ANSWER

    assert (interrupted, office.pay(None, "--run", "dec-2")) == (5, 2)
    assert "as --run dec-1, and its payments may have been made" in office.said
    assert office.pay() == 0
    assert office.pay(None, "--run", "dec-3") == 2
    assert "not within the hour" in office.said
    assert office.has("ann", "bob") == [2000, 2000]


def test_an_amount_in_a_unit_of_ones_own_is_the_same_in_a_file_and_everywhere_else(office: Office) -> None:
    office.apply(CreateAccounts([Account("x", "TOKEN"), Account("y", "TOKEN")]))
    asked, advice = office.pay(HEADER + "x,y,5,TOKEN,\n"), office.said

    paid = office.pay(None, "--own-currency", "TOKEN")
    office.run(["account", "show", "y"])

    assert (asked, paid) == (2, 0)
    assert "in whole numbers: --own-currency TOKEN." in advice
    assert "balance 5 TOKEN" in office.said
    assert office.pay(HEADER + "x,y,5.5,TOKEN,\n", "--own-currency", "TOKEN") == 2
    assert "TOKEN has none" in office.said


def test_a_run_named_by_a_mac_is_the_run_of_that_name(office: Office) -> None:
    first = office.pay(SALARIES, "--run", "März")
    office.node.ahead_ns = 2 * 3600 * 10**9

    again = office.pay(None, "--run", unicodedata.normalize("NFD", "März"))

    assert (first, again) == (0, 6)
    assert office.has("ann", "bob") == [1000, 1000]


@pytest.mark.usefixtures("no_retries")
def test_other_payments_do_not_wait_for_a_file_that_was_given_up(office: Office) -> None:
    office.node.script = lambda _: Fate.UNAVAILABLE
    given_up = office.pay(SALARIES, "--patience", "0.3")
    office.node.script = lambda _: Fate.ANSWER

    asked = office.pay(HEADER + "firm,cho,7,EUR,tuesday\n")

    assert (given_up, asked) == (4, 2)
    assert office.pay(None, "--run", "tuesday") == 0
    assert office.has("ann", "bob", "cho") == [0, 0, 7]


def test_next_month_with_a_new_colleague_pays_nobody_before_it_is_clear(office: Office) -> None:
    office.pay(SALARIES)

    asked = office.pay(SALARIES + "firm,cho,1000,EUR,salary\n")

    assert asked == 2
    assert "Payments already made: 2; left: 1; made, but no longer in the file: 0." in office.said
    assert "line 4, not paid: firm to cho 1000.00 EUR 'salary'" in office.said
    assert office.has("ann", "bob", "cho") == [1000, 1000, 0]
    assert office.pay(None, "--run", "december") == 0
    assert office.has("ann", "bob", "cho") == [2000, 2000, 1000]


def test_a_file_that_was_added_to_pays_the_rest(office: Office) -> None:
    office.pay(SALARIES)
    office.pay(SALARIES + "firm,cho,1000,EUR,salary\n")
    answer = office.answer()

    assert office.pay(None, *answer) == 0
    assert office.pay(None, *answer) == 6
    # The answer was for that version. The same command for another one asks again.
    assert office.pay(SALARIES + "firm,cho,1000,EUR,salary\nfirm,ann,1000,EUR,salary\n", *answer) == 2
    assert "already made: 3; left: 1" in office.said
    assert office.has("ann", "bob", "cho") == [1000, 1000, 1000]


def test_a_refused_payment_is_tried_again_and_its_paid_twin_is_not(office: Office) -> None:
    bonus = "poor,bob,100,EUR,bonus\n"
    refused = office.pay(HEADER + bonus + "firm,poor,100,EUR,funding\n" + bonus)
    reason = office.report()[0][4]

    assert refused == 1
    assert "with --retry-refused, or pay the line in another file, never both. That option sends every" in reason
    assert office.pay(None, "--retry-refused") == 1
    assert office.pay() == 1
    office.fund()
    assert office.pay() == 1
    assert office.has("bob") == [100]
    assert [office.pay(None, "--retry-refused"), office.pay(None, "--retry-refused"), office.pay()] == [0, 6, 6]
    assert office.has("bob") == [200]


@pytest.mark.parametrize(("state", "is_warned"), [("open", True), ("reconciled", False)])
def test_during_an_open_loss_a_refused_line_is_to_wait(office: Office, state: str, is_warned: bool) -> None:
    office.node.losses = [LossInfo(bootstrap_id=1, index=1, time=1, lineage_before=1, state=state)]

    assert office.pay(HEADER + "poor,cho,5,EUR,salary\n") == 1
    assert ("Do not retry the rejected lines" in office.said) == is_warned


def test_a_report_does_not_outlive_a_retry_from_another_machine(office: Office, tmp_path: Path) -> None:
    """It says that nothing was paid, and that the line may be paid in another file."""
    office.pay(HEADER + "poor,bob,5,EUR,x\n")
    colleague = tmp_path / "colleague" / "salaries.csv"
    colleague.parent.mkdir()
    colleague.write_bytes(office.path.read_bytes())
    office.fund()

    retried = office.run(["pay", str(colleague), "--retry-refused"])

    assert (retried, office.pay()) == (0, 6)
    assert not office.path.with_name("salaries.rejected.csv").exists()


@pytest.mark.parametrize("fate", [Fate.DROP_AFTER, Fate.LATE])
def test_a_retry_of_unknown_outcome_is_repeated_safely(office: Office, fate: Fate) -> None:
    office.pay(HEADER + "poor,bob,100,EUR,bonus\n")
    office.fund()
    office.node.script = lambda _: fate
    unknown = office.pay(None, "--retry-refused", "--patience", "0.3")
    office.node.script = lambda _: Fate.ANSWER

    repeated = office.pay(None, "--retry-refused")
    office.node.deliver()

    assert (unknown, repeated) == (5, 0)
    assert office.has("bob") == [100]


REFERENCE = HEADER + "firm,ann,100,EUR,{}\nfirm,bob,7,EUR,x\n"
ALTERED = {
    "sorted": (SALARIES, HEADER + "firm,bob,1000,EUR,salary\nfirm,ann,1000,EUR,salary\n"),
    "a trimmed space": (REFERENCE.format("invoice 1 "), REFERENCE.format("invoice 1")),
    "lost zeros": (REFERENCE.format("000123"), REFERENCE.format("123")),
    "a typo": (REFERENCE.format("invioce"), REFERENCE.format("invoice")),
    "another form of ü": (REFERENCE.format("Müller"), REFERENCE.format(unicodedata.normalize("NFD", "Müller"))),
    "line ends in a field": (REFERENCE.format('"a\nb"'), REFERENCE.format('"a\nb"').replace("\n", "\r\n")),
    "another amount": (SALARIES, SALARIES.replace("1000", "1001", 1)),
    "new ids": (SALARIES, "id," + SALARIES.replace("firm,ann", "n1,firm,ann").replace("firm,bob", "n2,firm,bob")),
}


@pytest.mark.parametrize(("before", "after"), ALTERED.values(), ids=ALTERED)
def test_an_altered_file_pays_nobody_by_itself(office: Office, before: str, after: str) -> None:
    office.pay(before)
    paid = office.has("ann", "bob")

    asked = office.pay(after)

    assert asked == 2
    assert "is another version of" in office.said
    assert office.has("ann", "bob") == paid


SAVED_AGAIN = {
    "a spreadsheet": '\ufeff"amount","debit_account","credit_account","currency"\r\n"10.00","firm","ann","EUR"\r\n'
    '"10.00","firm","ann","EUR"\r\n"5.00","poor","cho","EUR"\r\n',
    "titles and gaps": "Wages\n\nFrom;To;Betrag\nfirm;ann;10,00 €\n\nfirm;ann;10 €\npoor;cho;5 €\nSumme;;25,00\n",
    "no header": "firm\tann\t10\nfirm\tann\t10\npoor\tcho\t5\n",
    "a workbook": [["debit_account", "credit_account", "amount", "currency"], [], *[["firm", "ann", 10, "EUR"]] * 2,
                   ["poor", "cho", 5, "EUR"]],
}  # fmt: skip


@pytest.mark.long
@pytest.mark.parametrize(("first", "second"), list(pairwise([*SAVED_AGAIN, "a spreadsheet"])))
def test_the_same_payments_saved_another_way_are_the_same_file(office: Office, first: str, second: str) -> None:
    def pay(name: str, *flags: str) -> int:
        saved, office.path = SAVED_AGAIN[name], office.path.with_name(name)
        office.path.write_bytes(saved.encode() if isinstance(saved, str) else workbook(saved))
        layout = "--map debit_account=1 --map credit_account=2 --map amount=3 --set currency=EUR"
        return office.pay(None, *flags, *(layout.split() if name == "no header" else ()))

    codes = [pay(first)]
    office.fund()
    office.node.ahead_ns = 30 * DAY_NS
    codes.append(pay(second))
    before_retry = office.has("ann", "cho")
    codes += [pay(second, "--retry-refused"), pay(first, "--retry-refused"), pay(second)]

    assert codes == [1, 1, 0, 6, 6]
    assert (before_retry, office.has("ann", "cho")) == ([20, 0], [20, 5])


def test_the_same_bytes_with_other_options_are_another_version(office: Office) -> None:
    text, given = "Who,Gross,Net,No\nann,12.00,10.00,n1\n", ["--set", "debit_account=firm", "--set", "currency=EUR"]
    profile = office.path.with_name("wages.toml")
    profile.write_text('map = {credit_account = "Who", amount = "Net"}\n')
    given += ["--profile", str(profile)]

    codes = [office.pay(text, *given), office.pay(None, *given, "--map", "amount=3")]
    codes += [office.pay(None, *given, "--map", other) for other in ("amount=Gross", "id=No")]

    assert codes == [0, 6, 2, 2]
    assert office.has("ann") == [10]


def test_ids_that_have_lost_their_zeros_pay_nobody_twice(office: Office) -> None:
    office.pay("id," + HEADER + "000101,firm,ann,5,EUR,\n")
    office.path = office.path.with_name("saved.csv")

    assert office.pay("id," + HEADER + "101,firm,ann,5,EUR,\n") == 2
    assert "the same payment was made with the id 000101" in office.said
    assert office.pay("id," + HEADER + "101.0,firm,ann,5,EUR,\n") == 2
    assert "has the id 101.0, and the same payment" in office.said
    assert office.pay("id," + HEADER + "101,firm,ann,6,EUR,\n") == 0


def test_every_line_found_paid_under_an_id_with_zeros_is_named_before_run_is_suggested(office: Office) -> None:
    office.pay("id," + HEADER + "001,firm,ann,5,EUR,\n003,firm,bob,7,EUR,\n")
    office.path = office.path.with_name("saved.csv")

    assert office.pay("id," + HEADER + "1,firm,ann,5,EUR,\n2,firm,cho,6,EUR,\n3,firm,bob,7,EUR,\n") == 2
    assert "Lines found to be paid in that way: 2, 4." in office.said


def test_a_pipe_that_broke_off_is_known_when_it_comes_whole(office: Office) -> None:
    def pipe(text: str, *flags: str) -> int:
        reading, writing = os.pipe()
        with open(reading, "rb"):
            with open(writing, "w") as end:
                end.write(text)
            return office.run(["pay", f"/dev/fd/{reading}", "--report", str(office.path), *flags])

    whole = SALARIES + "".join(f"firm,cho,1,EUR,{number}\n" for number in range(500))
    codes = [pipe(SALARIES), pipe(whole)]
    codes += [pipe(whole, *office.answer()), pipe(whole), pipe(HEADER + "firm,bob,7,EUR,other\n")]

    assert codes == [0, 2, 0, 6, 0]
    assert office.has("ann", "bob", "cho") == [1000, 1007, 500]


def test_an_altered_line_beside_a_new_one_is_for_a_person_to_tell(office: Office) -> None:
    office.pay(REFERENCE.format("invioce"))

    office.pay(REFERENCE.format("invoice") + "firm,cho,5,EUR,new\n")

    assert (
        "line 2, altered: paid as firm to ann 100.00 EUR 'invioce'; now firm to ann 100.00 EUR 'invoice'" in office.said
    )
    assert "--rest" not in office.said
    office.pay(REFERENCE.format("invioce") + "firm,cho,5,EUR,new\n")
    assert office.pay(None, *office.answer()) == 0
    assert office.has("ann", "bob", "cho") == [100, 7, 5]


@pytest.mark.parametrize("is_altered", [False, True])
def test_a_copy_under_another_name_is_known(office: Office, is_altered: bool) -> None:
    office.pay(SALARIES)
    office.path = office.path.with_name("salaries (1).csv")

    code = office.pay(SALARIES.replace("ann,1000,EUR,salary", "ann,1000,EUR,Salary") if is_altered else SALARIES)

    assert code == (2 if is_altered else 6)
    assert ("shares payments with" in office.said) == is_altered
    assert office.has("ann", "bob") == [1000, 1000]


def test_a_file_may_have_any_name(office: Office) -> None:
    for name in (b"l\xf6hne.csv", b"two\nlines.csv", "löhne ".encode() * 20 + b".csv"):
        office.path = office.path.with_name(os.fsdecode(name))

        assert office.pay(SALARIES.replace("1000", str(len(name)))) == 0
        assert office.pay() == 6


def test_wages_of_another_month_in_a_file_of_its_own_are_paid_at_once(office: Office) -> None:
    office.pay(SALARIES)
    office.node.ahead_ns = 30 * DAY_NS
    office.path = office.path.with_name("december.csv")

    assert office.pay(SALARIES + "firm,cho,1000,EUR,salary\n") == 0
    assert office.has("ann", "bob", "cho") == [2000, 2000, 1000]


def test_what_is_paid_is_what_was_read_though_the_file_changes_meanwhile(office: Office) -> None:
    rows = "".join(f"firm,ann,1,EUR,{number}\n" for number in range(40))

    def rewrite(_number: int) -> Fate:
        office.path.write_text(HEADER + "firm,bob,1,EUR,inserted\n" + rows)
        return Fate.ANSWER

    office.node.script = rewrite

    assert office.pay(HEADER + rows, "--batch", "5") == 0
    assert office.has("ann", "bob") == [40, 0]
    assert office.pay() == 2
    assert office.pay(None, *office.answer()) == 0
    assert office.has("ann", "bob") == [40, 1]


def test_a_file_that_is_cut_off_within_a_line_is_not_begun(office: Office) -> None:
    assert office.pay(SALARIES.removesuffix(",EUR,salary\n")) == 2
    assert "may be truncated: line 3 has no line break" in office.said
    assert office.node.requests == 0


def test_an_amount_that_runs_into_a_column_without_a_name_is_malformed(office: Office) -> None:
    code = office.pay("debit_account,credit_account,currency,amount,\nfirm,ann,EUR,1,500.00\n", "--ignore-columns")

    assert code == 2
    assert "'500.00' is in a column without a name" in office.said


@pytest.mark.parametrize("flags", [[], ["--check"]])
def test_one_id_on_two_lines_is_refused_before_anything_is_sent(office: Office, flags: list[str]) -> None:
    assert office.pay("id," + HEADER + "x,firm,ann,100,EUR,a\nx,firm,ann,100,EUR,a\n", *flags) == 2
    assert "lines 2 and 3 have the same id, x" in office.said
    assert office.has("ann") == [0]


def test_ids_that_count_from_one_in_each_file_are_not_taken_for_paid(office: Office) -> None:
    january = "id," + HEADER + "1,firm,ann,1000,EUR,salary\n2,firm,bob,1000,EUR,salary\n"
    office.pay(january)
    office.node.ahead_ns = 30 * DAY_NS
    office.path = office.path.with_name("february.csv")

    code = office.pay(january + "3,firm,cho,1000,EUR,salary\n")

    assert code == 1
    assert "id_paid_before 2" in office.said
    assert "if it means another one, give it a new id" in office.said
    assert office.has("ann", "bob", "cho") == [1000, 1000, 1000]


def test_payments_with_new_ids_under_an_old_name_need_no_answer(office: Office) -> None:
    line = "{0},firm,ann,1000,EUR,{0}\n"

    codes = [office.pay("id," + HEADER + line.format(day)) for day in ("monday", "tuesday")]

    assert codes == [0, 0]
    assert office.has("ann") == [2000]


def test_the_same_payments_exported_again_with_new_ids_are_asked_about_for_some_days(office: Office) -> None:
    office.pay(WAGES)

    asked = office.pay(WAGES.replace("\nw", "\nx"))

    assert asked == 2
    assert "such as next month's: --run NAME pays all of them" in office.said
    assert office.has("ann", "bob") == [1000, 1300]
    assert office.pay(None, "--run", "bonus") == 0
    assert office.pay() == 6
    office.node.ahead_ns = 30 * DAY_NS
    assert office.pay(WAGES.replace("\nw", "\ny")) == 0
    assert office.has("ann", "bob") == [3000, 3900]


def test_a_reservation_that_expired_is_not_called_paid(office: Office) -> None:
    header = "debit_account,credit_account,amount,currency,pending,timeout_s\n"
    # The ledger's time runs with the real clock, and the renewed reservation must outlast the test.
    reserved = office.pay(header + "firm,ann,7,EUR,true,3600\n")
    office.node.ahead_ns = DAY_NS

    assert (reserved, office.pay()) == (0, 1)
    assert "pending_transfer_expired" in office.said
    assert office.pay(None, "--retry-refused") == 0
    assert office.pay() == 6


HOLDS = HEADER.replace("reference", "pending") + "firm,ann,7,EUR,true\npoor,bob,8,EUR,true\n"


def test_a_file_of_reservations_that_comes_back_reserves_nothing_and_says_so(office: Office) -> None:
    codes = [office.pay(HOLDS)]
    office.fund()
    codes += [office.pay(None, "--retry-refused"), office.pay()]

    assert codes == [1, 0, 6]
    assert "All of this file was paid or reserved by" in office.said
    assert office.pay(None, "--run", "december") == 0


@pytest.mark.parametrize("flags", [[], ["--retry-refused"]])
def test_a_reservation_that_was_voided_is_not_called_paid(office: Office, flags: list[str]) -> None:
    office.fund()
    office.pay(HOLDS)
    hold = office.node.created[-1]
    office.apply(CreateTransfers([Transfer("v", "", "", None, flags=TransferFlag.VOID_PENDING, target_id=hold)]))

    assert office.pay(None, *flags) == 1
    assert [row[:3] for row in office.report()] == [["3", hold, "pending_transfer_already_voided"]]


@pytest.mark.parametrize("is_voided", [False, True], ids=["expired", "voided"])
def test_a_reservation_that_was_captured_in_part_is_not_made_again(office: Office, is_voided: bool) -> None:
    office.pay("debit_account,credit_account,amount,currency,pending,timeout_s\nfirm,ann,7,EUR,true,60\n")
    hold = office.node.created[-1]
    part = Transfer("p", "", "", 600, flags=TransferFlag.POST_PENDING | TransferFlag.KEEP_REST, target_id=hold)
    void = Transfer("v", "", "", None, flags=TransferFlag.VOID_PENDING, target_id=hold)
    office.apply(CreateTransfers([part, void] if is_voided else [part]))
    office.node.ahead_ns = DAY_NS

    assert office.pay(None, "--retry-refused") == 0
    assert office.node.ledger.pending_count == 0
    assert office.pay() == 6


def test_a_full_disk_at_the_report_stops_no_payment(office: Office) -> None:
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)

    def fill_disk(_number: int) -> Fate:
        resource.setrlimit(resource.RLIMIT_FSIZE, (0, limits[1]))
        return Fate.ANSWER

    office.node.script = fill_disk
    try:
        code = office.pay(HEADER + "poor,ann,1,EUR,a\nfirm,bob,2,EUR,b\n", "--batch", "1")
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)

    assert code == 1
    assert "Some rejected lines are not in the report" in office.said
    assert office.has("ann", "bob") == [0, 2]


def test_a_disk_without_room_for_the_copy_is_said_before_anything_is_sent(office: Office) -> None:
    office.path.write_text(SALARIES)
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (0, limits[1]))
    try:
        code = office.pay()
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)

    assert code == 2
    assert "and nothing was sent: File too large" in office.said


def test_two_commands_at_once_share_the_payments(office: Office) -> None:
    rows = "".join(f"firm,ann,1,EUR,{number}\n" for number in range(60))
    office.path.write_text(HEADER + rows)
    options = PayOptions(office.path, [office.node.address], batch=3, report=office.path.with_name("other.csv"))
    with ThreadPoolExecutor(1) as thread:
        other = thread.submit(lambda: asyncio.run(PayRun(options).pay()))
        code = office.pay(None, "--batch", "3")

    assert code in (0, 6)
    assert other.result().ending in ("done", "done_before")
    assert office.has("ann") == [60]


def test_a_version_that_is_replaced_can_pay_nothing_any_more(office: Office) -> None:
    office.node.script = lambda _: Fate.LATE if b"bob" in office.node.params else Fate.ANSWER
    interrupted = office.pay(HEADER + "firm,ann,1,EUR,a\nfirm,bob,2,EUR,b\n", "--batch", "1", "--patience", "0.3")
    office.node.script = lambda _: Fate.ANSWER
    office.pay(HEADER + "firm,ann,1,EUR,a\nfirm,bob,2,EUR,corrected\n")

    rest = office.pay(None, *office.answer())
    # Only now the first request for bob arrives.
    office.node.deliver()

    assert (interrupted, rest) == (5, 0)
    assert office.has("ann", "bob") == [1, 2]


def test_a_command_still_at_work_hears_that_its_version_is_replaced(office: Office) -> None:
    def replace(number: int) -> Fate:
        # As another command does with --rest, before it pays the later version.
        if number == 2:
            taken = [register_record(f"{prefix}:{line}", "replaced by a later version") for line in (3, 4)]
            office.apply(CreateTransfers(taken))
        return Fate.ANSWER

    text = HEADER + "firm,ann,1,EUR,a\nfirm,bob,2,EUR,b\nfirm,cho,3,EUR,c\n"
    prefix = f"{blake2b(text.encode(), digest_size=16).hexdigest()}:1"
    office.node.script = replace

    assert office.pay(text, "--batch", "1") == 1
    assert [row[2] for row in office.report()] == ["replaced", "replaced"]
    assert office.has("ann", "bob", "cho") == [1, 0, 0]


def test_of_two_versions_that_begin_at_once_one_is_second(office: Office) -> None:
    async def begin() -> tuple[FileRun | None, FileRun | None]:
        async with AsyncClient([office.node.address]) as client:
            one, other = (FileRegister(client, content=letter * 32, name="salaries.csv") for letter in "ab")
            assert not await one.runs()
            assert not await other.runs()
            first = await one.begin(FileRun("a" * 32, 1, "a" * 32, 3, has_ids=False, base=1))
            second = await other.begin(FileRun("b" * 32, 1, "b" * 32, 3, has_ids=False, base=1))
            assert await other.runs() == [first]
            return first, second

    first, second = asyncio.run(begin())

    assert first is not None
    assert second is None


def test_the_commands_of_the_page_do_what_it_says(
    processes, office: Office, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    page = (Path(__file__).parents[2] / "docs" / "payment-files" / "pay.md").read_text()
    blocks = re.findall(r"^```(\w*)\n(.*?)^```$", page, re.DOTALL | re.MULTILINE)
    # test_keys.py follows the blocks that name a language.
    lines = [line for language, block in blocks if not language for line in block.splitlines()]
    monkeypatch.chdir(tmp_path)
    office.path.write_text(SALARIES)

    found = []
    for line in lines:
        command, _, says = line.partition(" # ")
        words = shlex.split(command)
        if words[0] == "echo":
            subprocess.run(command, shell=True, check=True)
            continue
        assert words.pop(0) == "raftpay"
        if words[0] == "sample":
            words += ["--accounts", "100", "--payments", "200"]
        if "CODE" in words:
            words[-2:] = office.answer()
        found.append((line, says.strip().partition(":")[0], str(office.run(words))))

    assert len(found) >= 9
    assert [each for each in found if each[1] != each[2] and (each[1].isdigit() or each[2] not in "06")] == []


WAGES = "id," + HEADER + "w1,firm,ann,1000,EUR,wage\nw2,firm,bob,1300,EUR,wage\n"


def test_a_paid_line_that_is_corrected_under_a_new_id_is_not_paid_twice(office: Office) -> None:
    office.pay(WAGES)

    asked = office.pay(WAGES.replace("w2,firm,bob,1300", "w2b,firm,bob,1310"))

    assert asked == 2
    assert "left: 1; made, but no longer in the file: 1." in office.said
    assert "paid as firm to bob 1300.00 EUR 'wage', id w2; now firm to bob 1310.00 EUR 'wage', id w2b" in office.said
    assert "--rest" not in office.said
    assert office.has("ann", "bob") == [1000, 1300]


@pytest.mark.parametrize("others", ["", "w3,firm,cho,5,EUR,wage\n"])
def test_an_amount_changed_after_payment_is_shown_and_the_difference_can_be_paid(office: Office, others: str) -> None:
    office.pay(WAGES)

    asked = office.pay(WAGES.replace("1300", "1900") + others)

    assert asked == 2
    assert "paid as firm to bob 1300.00 EUR 'wage', id w2; now firm to bob 1900.00 EUR 'wage', id w2" in office.said
    assert "--rest" not in office.said
    assert "add a line for the difference" in office.said
    office.pay(WAGES + others + "w2-more,firm,bob,600,EUR,wage\n")
    assert office.pay(None, *office.answer()) == 0
    assert office.has("ann", "bob") == [1000, 1900]


def test_a_refused_line_with_an_id_is_paid_by_the_advice_once_it_is_corrected(office: Office) -> None:
    office.pay(WAGES.replace("firm,bob", "firm,nobody"))

    asked = office.pay(WAGES)
    advice = re.search(r"extended: (.*) pays what is left", office.said)

    assert asked == 2
    assert advice is not None
    assert office.pay(None, *advice[1].split()) == 0
    assert office.pay() == 6
    assert office.has("ann", "bob") == [1000, 1300]


def test_an_id_that_was_replaced_can_pay_nothing_any_more(office: Office) -> None:
    office.node.script = lambda _: Fate.LATE if b"bob" in office.node.params else Fate.ANSWER
    office.pay(WAGES, "--batch", "1", "--patience", "0.3")
    office.node.script = lambda _: Fate.ANSWER
    office.pay(WAGES.replace("w2,firm,bob,1300", "w2b,firm,bob,1310"))

    rest = office.pay(None, *office.answer())
    # Only now the first request for bob arrives.
    office.node.deliver()

    assert rest == 0
    assert office.has("ann", "bob") == [1000, 1310]


def test_a_payment_that_arrives_just_before_its_id_is_replaced_counts(
    office: Office, monkeypatch: pytest.MonkeyPatch
) -> None:
    office.node.script = lambda _: Fate.LATE if b"bob" in office.node.params else Fate.ANSWER
    office.pay(WAGES, "--batch", "1", "--patience", "0.3")
    office.node.script = lambda _: Fate.ANSWER
    office.pay(WAGES.replace("w2,firm,bob,1300", "w2b,firm,bob,1310"))
    replace = EarlierPayments.replace
    monkeypatch.setattr(EarlierPayments, "replace", lambda *arguments: office.node.deliver() or replace(*arguments))

    rest = office.pay(None, *office.answer())

    assert office.has("ann", "bob") == [1000, 1300]
    assert (rest, "paid as firm to bob 1300.00 EUR" in office.said) == (2, True)


def test_who_is_limited_to_some_accounts_can_take_no_id_that_pay_makes(office: Office) -> None:
    office.pay(SALARIES + "poor,cho,5,EUR,salary\n")
    office.fund()
    office.pay(None, "--retry-refused")
    office.path = office.path.with_name("wages.csv")
    office.pay(WAGES)
    ids = [record.id for record in office.node.ledger.query_transfers(TransferQuery(limit=100)).items]

    def is_allowed(id_: str) -> bool:
        request = check_create_transfers(msgpack.encode([Transfer(id_, "bob", "ann", 0)]))
        return not scope_violation(
            Operations.create_transfers, USED_BY_BATCH[Operations.create_transfers], request, "bob"
        )

    assert [id_[:4] for id_ in ids if is_allowed(id_)] == ["fund", "w1", "w2"]


def test_a_refused_line_of_last_month_does_not_lead_in_circles(office: Office) -> None:
    office.pay(SALARIES + "poor,cho,5,EUR,salary\n")

    waits = office.pay(None, "--run", "november")

    assert waits == 2
    assert "again without --run and with --retry-refused" in office.said
    office.fund()
    assert office.pay(None, "--retry-refused") == 0
    assert office.pay(None, "--run", "november") == 0
    assert office.has("ann", "bob", "cho") == [2000, 2000, 10]


def test_changes_are_listed_before_what_is_merely_unpaid(office: Office) -> None:
    rows = [f"firm,ann,{number},EUR,x\n" for number in range(1, 101)]
    office.node.script = lambda number: Fate.ANSWER if number == 1 else Fate.UNAVAILABLE
    office.pay(HEADER + "".join(rows), "--batch", "10", "--patience", "0.3")
    office.node.script = lambda _: Fate.ANSWER
    rows[4] = "firm,ann,500,EUR,x\n"

    office.pay(HEADER + "".join(rows))

    assert "in the file: 1. line 6, altered: paid as firm to ann 5.00 EUR 'x'; now firm to ann 500.00" in office.said
    assert "line 12, not paid: firm to ann 11.00" in office.said
    assert "and 41 more" in office.said


def test_payments_that_have_nothing_in_common_are_not_called_one_that_was_altered(office: Office) -> None:
    office.pay(SALARIES)

    office.pay(SALARIES.replace("bob,1000", "cho,7"))

    assert "line 3 before, paid and gone: firm to bob 1000.00 EUR 'salary'" in office.said
    assert "line 3, not paid: firm to cho 7.00 EUR 'salary'" in office.said
    assert "altered:" not in office.said
    assert "more If it is" not in office.said


def test_patience_counts_from_the_first_query_on(office: Office) -> None:
    office.node.are_notes_scripted = True
    office.node.script = lambda _: Fate.UNAVAILABLE

    assert office.pay(SALARIES, "--patience", "0.2") == 5
    assert "no answer within 0.2 s" in office.said


def test_a_transfer_that_meets_a_restored_ledger_is_not_called_refused(office: Office, at_terminal) -> None:
    office.node.script = lambda _: Fate.RESTORED
    words = ["transfer", "firm", "ann", "1.00", "EUR"]

    for more, code in (([], 4), (["--id", "t"], 5)):
        assert office.run([*words, *more]) == code
        assert "do not pay out again" in office.said
        assert "Keep --id" in office.said


def test_a_transfer_whose_retry_meets_a_restored_ledger_gets_the_advice_for_a_loss(office: Office) -> None:
    fates = iter([Fate.DROP_AFTER])
    office.node.script = lambda _: next(fates, Fate.RESTORED)

    assert office.run(["transfer", "firm", "ann", "1.00", "EUR", "--id", "t"]) == 5
    assert "do not pay out again" in office.said
    assert "Run the same command again" not in office.said


def test_number_cells_are_paid_as_text(processes, office: Office) -> None:
    head = [*HEADER.strip().split(","), "id", "metadata.order"]
    office.path.write_bytes(workbook([head, ["firm", "ann", 100.25, "EUR", 4711, 17, 5]]))

    assert office.pay() == 0
    (paid,) = office.node.ledger.lookup_transfers(["17"])
    assert (paid.amount, paid.reference, paid.metadata) == (10025, "4711", {"order": "5"})


def test_a_copy_whose_references_have_lost_their_zeros_is_known(office: Office) -> None:
    office.pay(HEADER + "firm,ann,100.00,EUR,004711\n")
    office.path = office.path.with_name("copy.csv")

    assert office.pay(HEADER + "firm,ann,100,EUR,4711\n") == 2
    assert "shares payments with salaries.csv" in office.said
    assert office.has("ann") == [100]
