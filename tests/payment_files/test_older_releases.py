"""No upgrade pays a file twice. The real code of an earlier release begins each file, and the present code gets it."""

import functools

import pytest

from raftpay.model import Account, CreateAccounts, CreateTransfers, Transfer
from raftpay.payment_files import first_build
from tests.payment_files.back_office import DAY_NS, HEADER, new_run
from tests.payment_files.iso20022.messages import Payment, pain001, statuses
from tests.payment_files.scripted_node import Fate
from tests.releases.table import RELEASES, unpack

FIRST_BUILD, V0_2, V0_11, V0_12, V0_13, V0_14 = "a4edf80", "a623c7f", "cf39f39", "696951d", "011342a", "a355eca"
LINES = ["firm,ann,1.00,EUR,Wage\n", "firm,bob,2.00,EUR,Wage\n", "firm,cho,4.00,EUR,März\n"]
PLAIN = HEADER + "".join(LINES)
NEW = new_run("december", "credit_account")


def numbered(column, *cells):
    return f"{column},{HEADER}" + "".join(f"{cell},{line}" for cell, line in zip(cells, LINES, strict=True))


@pytest.fixture(scope="session")
def code_of(earlier_releases, tmp_path_factory):
    releases = {release.commit: release for release in RELEASES}
    return functools.cache(lambda commit: unpack(releases[commit], tmp_path_factory.mktemp(commit)))


@pytest.fixture
def pay_then(office, code_of):
    def pay(commit, data, options="", *, paid_count=1, is_whole=False):
        """Let a release pay the office's file until the ledger has `paid_count` payments."""
        node = office.node
        office.path.write_bytes(data if isinstance(data, bytes) else data.encode())
        node.script = lambda _: Fate.ANSWER if len(node.created) < paid_count else Fate.INVALID
        if is_whole or paid_count == len(LINES):
            node.script = lambda _: Fate.ANSWER
        # That release sends each payment of an order together with a record.
        node.are_notes_scripted = commit == V0_14
        line = f"--address {node.address} pay '{office.path.name}' --batch 1 {options}"
        said = code_of(commit).run(office.path.parent, ["commands", [line]])
        node.script, node.are_notes_scripted = lambda _: Fate.ANSWER, False
        assert len(node.created) == paid_count, said

    return pay


@pytest.mark.medium
@pytest.mark.parametrize(
    ("text", "then", "now"),
    [
        pytest.param(numbered("id", "01", "02", "03"), "", [], id="ids"),
        pytest.param(numbered("Nr", 1, 2, 3), "--key Nr --run june", ["--run", "june"], id="a key"),
        pytest.param(numbered("Nr", 1, 2, 3), "--key Nr --run a/b", new_run("a/b", "Nr"), id="a script with --new"),
        pytest.param(
            numbered("Day", "1.6.2026", "2.6.2026", "3.6.2026"), "--key Day --run june", ["--run", "june"], id="dates"
        ),
    ],
)
def test_a_file_with_ids_or_a_key_that_0_12_0_began_is_finished(office, pay_then, text, then, now):
    pay_then(V0_12, text, then)

    assert [office.pay(None, *now), office.pay(None, *now)] == [0, 6]
    assert office.has("ann", "bob", "cho") == [1, 2, 4]


def order(*payees, message_id="M1", date="2026-01-05", end_to_end_id=None):
    payments = (Payment(end_to_end_id or payee, payee, "1.00", debtor="firm", date=date) for payee in payees)
    return pain001(*payments, message_id=message_id).decode()


def answers(office, text, *flags):
    """Pay an order, and return the reason or else the status of each payment."""
    office.pay(text, *flags)
    return [each.split()[-1] for each in statuses(office.path.with_name("salaries.csv.pain.002.xml").read_bytes())[1:]]


@pytest.mark.parametrize("paid_count", [1, pytest.param(3, marks=pytest.mark.medium)], ids=["begun", "paid"])
@pytest.mark.parametrize("end_to_end_id", [None, "NOTPROVIDED"])
@pytest.mark.parametrize("commit", [V0_13, V0_14])
def test_an_old_order_is_finished_and_no_other_export_pays_it_again(
    office, pay_then, commit, end_to_end_id, paid_count
):
    export = functools.partial(order, end_to_end_id=end_to_end_id)
    pay_then(commit, export("ann", "bob", "cho"), paid_count=paid_count)
    same = "DUPL" if (commit, end_to_end_id) == (V0_14, None) else "NARR"

    assert answers(office, export("poor", "ann", message_id="M2")) == ["ACSC", same]
    assert "of the MsgId M1" in office.said
    assert answers(office, export("ann", message_id="M3", date="2026-01-06")) == ["NARR"]
    assert office.pay(export("ann", "bob", "cho")) == (0 if paid_count == 1 else 6)
    assert answers(office, export("cho", "bob", "ann", message_id="M4"))[2] == same
    assert office.has("ann", "bob", "cho", "poor") == [1, 1, 1, 1]
    assert answers(office, export("ann", "bob", message_id="next week", date="2026-01-12")) == ["ACSC"] * 2


def test_every_payment_of_a_long_export_is_compared_with_those_of_0_13_0(office, pay_then):
    paid = Payment("paid", "ann", "1.00", debtor="firm")
    added = [Payment(f"new{number}", "poor", debtor="firm") for number in range(99)]
    pay_then(V0_13, pain001(paid).decode())

    export = pain001(*added[:55], paid, *added[55:], message_id="M2").decode()

    assert answers(office, export) == ["ACSC"] * 55 + ["NARR"] + ["ACSC"] * 44
    assert (office.pay(export, "--owed", "56"), office.has("ann")) == (0, [2])


def test_what_0_13_0_has_paid_in_an_order_of_0_14_0_is_not_paid_again(office, pay_then):
    pay_then(V0_14, order("ann", "bob", "cho"))
    pay_then(V0_13, order("ann", "bob", "cho"), paid_count=2)

    assert answers(office, order("ann", "bob", "poor", message_id="M2")) == ["DUPL", "NARR", "ACSC"]


def test_another_invoice_that_0_14_0_has_called_a_duplicate_is_no_longer_called_so_and_can_be_paid(office, pay_then):
    def invoice(number, message_id):
        payment = Payment("Ann Ltd", "ann", "1.00", f"Invoice {number}", "firm", name="Ann Ltd")
        return pain001(payment, message_id=message_id).decode()

    pay_then(V0_14, invoice(7101, "M1"), is_whole=True)
    pay_then(V0_14, invoice(7102, "M2"), is_whole=True)

    assert answers(office, invoice(7102, "M2")) == ["NARR"]
    assert answers(office, invoice(7102, "M2"), "--owed", "1") == ["NARR"]
    assert "send it with a new MsgId" in office.said
    assert answers(office, invoice(7102, "M3")) == ["NARR"]
    assert (answers(office, invoice(7102, "M3"), "--owed", "1"), office.has("ann")) == (["ACSC"], [2])


@pytest.mark.parametrize("commit", [V0_13, V0_14])
def test_asking_again_about_an_old_rejection_does_not_hide_the_payment_that_replaced_it(office, pay_then, commit):
    def run(number, message_id):
        return pain001(Payment("1", "ann", "1.00", f"run {number}", "poor"), message_id=message_id).decode()

    pay_then(commit, run(41, "M1"), paid_count=0, is_whole=True)
    office.fund()
    pay_then(commit, run(42, "M2"), is_whole=True)

    assert answers(office, run(41, "M1")) == ["AM04"]
    assert (answers(office, run(41, "M3")), office.has("ann")) == (["NARR"], [1])


@pytest.mark.parametrize(("commit", "error"), [(V0_13, "#N/A"), (V0_14, "#SAKNAS!")])
@pytest.mark.parametrize(("column", "then", "now"), [("id", "", []), ("Nr", "--run a --new --key Nr", ["--run", "a"])])
def test_a_line_that_was_paid_under_an_error_is_not_paid_again_once_repaired(
    office, pay_then, commit, error, column, then, now
):
    pay_then(commit, numbered(column, "p1", error, "p3"), then, paid_count=3)
    repaired = f"{column},{HEADER}p2,{LINES[1]}"

    assert (office.pay(repaired, *now), office.has("bob")) == (2, [2])
    assert "a file that paid bob under an error" in office.said
    assert office.pay(repaired.replace("2.00", "3.00").replace("p2", "p4"), *now) == 0
    assert (office.pay(repaired, *now, "--unrelated"), office.has("bob")) == (0, [7])


def test_a_line_that_0_13_0_has_paid_under_an_error_is_not_simply_to_be_repaired(office, pay_then):
    pay_then(V0_13, f"id,{HEADER}#N/A,{LINES[0]}p2,{LINES[1]}")

    assert (office.pay(), office.has("ann")) == (2, [1])
    assert "If the line was paid with this error, remove it" in office.said


def test_keys_that_0_12_0_has_read_in_another_encoding_are_not_paid_again(office, pay_then):
    pay_then(
        V0_12, numbered("Who", "Kovačić", "Horvat", "Novak").encode("cp1250"), "--key Who --run june --encoding cp1252"
    )

    assert office.pay(None, "--run", "june", "--encoding", "cp1250") == 2
    assert "this very file was begun before, with other ids" in office.said
    assert office.pay(None, "--run", "june", "--encoding", "windows-1252") == 0
    assert office.has("ann", "bob", "cho") == [1, 2, 4]


def test_a_keyed_file_of_0_12_0_is_not_paid_under_a_misspelt_name(office, pay_then):
    pay_then(V0_12, numbered("Nr", 1, 2, 3), "--key Nr --run 2026-06", paid_count=3)

    for flags in (["--run", "2026-6"], new_run("2026-6", "Nr")):
        assert office.pay(None, *flags) == 2
        assert "by an earlier release with --run 2026-06" in office.said
    assert office.has("ann", "bob", "cho") == [1, 2, 4]


@pytest.mark.parametrize("paid_count", [1, 3], ids=["begun", "paid"])
@pytest.mark.parametrize(
    ("commit", "then"),
    [
        pytest.param(V0_12, "", marks=pytest.mark.medium),
        (V0_12, "--run december"),
        (V0_12, "--run '' --encoding UTF8"),
        (V0_11, "--run june"),
        (V0_2, ""),
        (FIRST_BUILD, ""),
        (FIRST_BUILD, "--run ''"),
        (FIRST_BUILD, "--run december"),
    ],
)
def test_any_other_file_is_refused_at_any_age(office, pay_then, commit, then, paid_count):
    pay_then(commit, PLAIN, then, paid_count=paid_count)
    office.node.ahead_ns = 400 * DAY_NS

    assert [office.pay(None, *flags) for flags in ([], NEW[:2], NEW, new_run("december"))] == [2, 2, 2, 2]
    assert "pay only the others, in a new file and run" in office.said
    assert len(office.node.created) == paid_count


def test_the_rest_of_an_unfinished_file_is_paid_as_the_message_says_and_never_with_again(office, pay_then):
    pay_then(V0_12, PLAIN)

    assert office.pay(None, *NEW, "--again", "--unrelated") == 2
    assert "--again is refused" in office.said
    assert office.pay(HEADER + "".join(LINES[1:]), *NEW, "--unrelated") == 0
    assert office.has("ann", "bob", "cho") == [1, 2, 4]


def test_a_copy_in_other_bytes_is_refused_at_any_age_and_equal_wages_need_again(office, pay_then):
    pay_then(V0_12, PLAIN.encode("cp1252"), paid_count=3)
    office.node.ahead_ns = 400 * DAY_NS
    office.path = office.path.with_name("saved as UTF-8.csv")

    assert office.pay(PLAIN.replace(",", ";"), *NEW) == 2
    assert "salaries.csv, begun" in office.said
    assert office.pay(None, *NEW, "--again") == 0
    assert office.has("ann", "bob", "cho") == [2, 4, 8]


@pytest.mark.parametrize(
    ("days", "name", "code"), [(89, "export.csv", 2), (92, "export.csv", 0), (400, "salaries.csv", 2)]
)
def test_a_new_run_asks_about_recent_files_and_unfinished_namesakes(office, pay_then, days, name, code):
    pay_then(V0_12, PLAIN)
    office.node.ahead_ns = days * DAY_NS
    office.path = office.path.with_name(name)

    assert office.pay(PLAIN.replace("2.00", "3.00"), *NEW) == code
    if code:
        assert "salaries.csv, begun" in office.said
        assert office.pay(None, *NEW, "--unrelated") == 0
    assert office.has("bob") == [3]


@pytest.mark.parametrize("commit", [FIRST_BUILD, V0_2])
def test_ids_that_were_paid_with_their_quotes_are_not_paid_without_them(office, pay_then, commit):
    pay_then(commit, numbered("id", '="01"', '="02"', '="03"'))

    assert office.pay() == 2
    assert office.has("ann", "bob") == [1, 0]


def test_a_reference_that_the_first_build_read_otherwise_does_not_hide_its_payment(office, pay_then):
    pay_then(FIRST_BUILD, HEADER + 'firm, ann, 1.00, EUR, "Wage"\nfirm, bob, 2.00, EUR, "Wage"\n')

    assert office.pay(None, *NEW) == 2
    assert office.has("ann", "bob") == [1, 0]


def test_a_late_batch_of_the_first_build_is_found_although_the_top_of_its_file_is_unpaid(office, monkeypatch):
    monkeypatch.setattr("raftpay.payment_files.first_build._SAMPLED_WHOLLY_MAX", 1000)
    payments = [Transfer("", "firm", "ann", 10**6 + 100 * number, currency="EUR") for number in range(1300)]
    ids = [first_build.id_of("salaries.csv", first_build.content_of(payment)) for payment in payments]
    office.apply(CreateTransfers([Transfer(ids[n], "firm", "ann", payments[n].amount) for n in range(1150, 1250)]))
    lines = "".join(f"firm,ann,{payment.amount // 100},EUR,\n" for payment in payments)

    assert office.pay(HEADER + lines, *new_run("june")) == 2
    assert "a file with its payment to ann" in office.said


def test_one_id_that_the_first_build_paid_with_its_quotes_is_found_beyond_the_sample(office, monkeypatch):
    monkeypatch.setattr("raftpay.payment_files.first_build._SAMPLED_WHOLLY_MAX", 1)
    monkeypatch.setattr("raftpay.payment_files.first_build._SAMPLED_TOP", 1)
    office.apply(CreateTransfers([Transfer('="03"', "firm", "cho", 400)]))

    assert office.pay(numbered("id", "a", "b", '="03"')) == 2
    assert office.has("cho") == [4]


def test_a_payment_of_the_first_build_is_found_below_many_new_lines(office):
    paid = Transfer("", "firm", "bob", 200, currency="EUR")
    paid_id = first_build.id_of("salaries.csv", first_build.content_of(paid))
    office.apply(CreateTransfers([Transfer(paid_id, "firm", "bob", 200)]))

    assert office.pay(HEADER + "firm,ann,1,EUR,\n" * 1050 + "firm,bob,2,EUR,\n", *new_run("june")) == 2
    assert "a file with its payment to bob" in office.said


def test_a_file_that_gets_ids_after_0_12_0_began_it_without_is_refused(office, pay_then):
    pay_then(V0_12, PLAIN)

    assert office.pay(numbered("id", "a", "b", "c")) == 2
    assert "salaries.csv, begun" in office.said
    assert office.has("ann", "bob") == [1, 0]
    office.node.ahead_ns = 92 * DAY_NS
    assert office.pay(numbered("id", "d", "e", "f")) == 0


@pytest.mark.parametrize("encoding", ["windows-1250", "utf-8", "utf-16"])
def test_a_corrected_file_does_not_pay_keys_again_whose_encoding_0_12_0_has_guessed(office, pay_then, encoding):
    text = numbered("Who", "Kovač", "Horvat", "Novak")
    pay_then(V0_12, text.encode("cp1250"), "--key Who --run june")
    office.path.write_bytes(text.replace("ann", "cho").encode(encoding))

    assert office.pay(None, "--run", "june", "--encoding", encoding) == 2
    assert "new keys with letters outside ASCII (line 2)" in office.said
    assert office.has("ann", "bob", "cho") == [1, 0, 0]

    office.path.write_bytes(text.replace(f"Kovač,{LINES[0]}", "").encode(encoding))
    assert office.pay(None, "--run", "june", "--encoding", encoding) == 0
    assert office.has("ann", "bob", "cho") == [1, 2, 4]


@pytest.mark.parametrize("encoding", ["windows-1252", "utf-8"])
def test_a_corrected_file_continues_a_run_whose_keys_0_12_0_has_read_rightly(office, pay_then, encoding):
    text = numbered("Who", "Müller", "Horvat", "Novak")
    pay_then(V0_12, text.encode("cp1252"), "--key Who --run june")
    office.path.write_bytes(text.replace("Novak", "Nowak").encode(encoding))

    assert office.pay(None, "--run", "june", "--encoding", encoding) == 0
    assert office.has("ann", "bob", "cho") == [1, 2, 4]


def test_a_misread_key_is_not_paid_again_after_its_line_was_skipped_as_malformed(office, pay_then):
    office.apply(CreateAccounts([Account("pot", "PTS"), Account("kim", "PTS")]))
    text = numbered("Who", "Kovač", "Horvat", "Novak").replace("firm,ann,1.00,EUR", "pot,kim,100,PTS")
    pay_then(V0_12, text.encode("cp1250"), "--key Who --run june --own-currency PTS", paid_count=3)
    office.path.write_bytes(f"{text}Zupan,firm,ann,8.00,EUR,Wage\n".encode())
    office.pay(None, "--run", "june", "--skip-malformed")

    assert office.pay(None, "--run", "june", "--own-currency", "PTS") == 2
    assert office.has("kim", "ann") == [1, 8]


def test_the_new_lines_of_a_misread_file_are_paid_as_its_refusal_advises(office, pay_then):
    text, new_line = numbered("Who", "Kovač", "Horvat", "Novak"), "Zupan,firm,ann,8.00,EUR,Wage\n"
    pay_then(V0_12, text.encode("cp1250"), "--key Who --run june")
    assert office.pay(None, "--run", "june", "--encoding", "windows-1252") == 0

    assert office.pay(text + new_line, "--run", "june") == 2
    assert "Give only the unpaid lines with keys in ASCII" in office.said
    assert office.pay(f"Who,{HEADER}{new_line}", "--run", "june") == 0
    assert office.has("ann", "bob", "cho") == [9, 2, 4]


def test_the_refusal_of_a_corrected_file_does_not_lead_back_to_the_wrong_one(office, pay_then):
    text = numbered("Who", "Horvat", "Novak", "Müller")
    pay_then(V0_12, text.replace("2.00", "2000.00"), "--key Who --run june")

    assert office.pay(text, "--run", "june") == 2
    assert "Do not go back to an earlier file of that run" in office.said
    assert office.pay(f"Who,{HEADER}Novak,{LINES[1]}", "--run", "june") == 0
    assert office.pay(f"Who,{HEADER}Müller,{LINES[2]}", *new_run("june-rest", "Who")) == 0
    assert office.has("ann", "bob", "cho") == [1, 2, 4]


def test_a_half_paid_file_of_0_12_0_is_finished_although_its_unpaid_keys_are_outside_ascii(office, pay_then):
    pay_then(V0_12, numbered("Who", "17", "17ø", "Müller"), "--key Who --run june")

    assert office.pay(None, "--run", "june") == 0
    assert office.has("ann", "bob", "cho") == [1, 2, 4]


@pytest.mark.parametrize(
    ("text", "flags"),
    [
        pytest.param(PLAIN.replace("cho,4.00,EUR,März", "bob,3.00,EUR,Razem"), NEW, id="a total"),
        pytest.param(PLAIN.replace("cho", "ann"), NEW, id="a repeated key"),
        pytest.param(PLAIN.replace("März", "1.6.2026").replace("Wage", "a", 1), new_run("x", "reference"), id="a date"),
    ],
)
def test_nobody_is_told_to_edit_a_paid_file_which_would_then_be_unknown(office, pay_then, text, flags):
    pay_then(V0_12, text, paid_count=3)
    office.node.ahead_ns = 400 * DAY_NS

    assert office.pay(None, *flags) == 2
    assert "this very file was begun before, with other ids" in office.said
