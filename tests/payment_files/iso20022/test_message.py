"""Messages are read exactly, or refused as a whole with a valid answer."""

import datetime
import io
import re
from itertools import chain, repeat

import pytest
from lxml import etree
from sepaxml import SepaTransfer

from raftpay.payment_files import PayOptions, check_file
from raftpay.payment_files.iso20022 import status, xml_parser
from raftpay.payment_files.iso20022.message import IsoMessage
from raftpay.payment_files.iso20022.xml_parser import MessageError, is_xml
from raftpay.payment_files.options import machine_clock
from raftpay_lab.sample import SampleOptions, write_sample
from tests.payment_files.iso20022.messages import (
    ANN,
    BOB,
    FIRM,
    HAS_XSD,
    UETRS,
    Payment,
    pacs004,
    pacs008,
    pain001,
    statuses,
    valid,
)

ORDER = pain001(Payment("E1", text="Müller &amp; Co"), Payment("E2", BOB, "18.150"))
TRANSFER = pacs008(Payment("E1", uetr=UETRS[1]), Payment("E2", BOB, transaction_id="T2"))
RETURN = pacs004(Payment("E1", uetr=UETRS[1]))
BODY = ORDER.partition(b"\n")[2]


def read(data):
    return [transfer for transfer, _ in IsoMessage(machine_clock()).read(io.BytesIO(data))]


def refusal(file):
    message = IsoMessage(machine_clock())
    with pytest.raises(MessageError) as caught:
        list(message.read(file))
    assert statuses(status.refusal(message, caught.value)) == [f"RJCT {caught.value.code}"]
    return f"{caught.value.code} {caught.value}"


def test_the_messages_of_these_tests_are_valid():
    assert [valid(data)[0].tag for data in (ORDER, TRANSFER, RETURN)] == [
        "CstmrCdtTrfInitn",
        "FIToFICstmrCdtTrf",
        "PmtRtr",
    ]


@pytest.mark.skipif(not HAS_XSD, reason="answers and statements meet no published schema: set ISO20022_XSD")
def test_the_published_schemas_judge_these_tests():
    with pytest.raises(etree.DocumentInvalid):
        valid(TRANSFER.replace(b"SLEV", b"NONE"))


@pytest.mark.parametrize(
    ("data", "first", "last"),
    [(ORDER, 3, 13), (TRANSFER, 8, 14), (RETURN, 9, 15)],
    ids=["pain.001", "pacs.008", "pacs.004"],
)
def test_every_version_gives_the_same_transfers(data, first, last):
    for version in range(first, last + 1):
        other = re.sub(rb'\d\d">', b'%02d">' % version, data, count=1)

        assert read(re.sub(rb"</?Dt>", b"", other) if version < 8 else other) == read(data)


def test_an_order_becomes_transfers_with_their_end_to_end_ids():
    assert [
        (t.debit_account, t.credit_account, t.amount, t.currency, t.reference, t.metadata) for t in read(ORDER)
    ] == [
        (FIRM, ANN, 1000, "EUR", "Müller & Co", {"end_to_end_id": "E1", "execution_date": "2026-01-05"}),
        (FIRM, BOB, 1815, "EUR", "wages", {"end_to_end_id": "E2", "execution_date": "2026-01-05"}),
    ]


def test_ids_never_change_because_a_later_release_would_pay_again():
    assert [transfer.id for data in (ORDER, TRANSFER, RETURN) for transfer in read(data)] == [
        "iso:DE89370400440532013000:807b8fae1e5d3198:1",
        "iso:DE89370400440532013000:807b8fae1e5d3198:2",
        "8a562c67-ca16-48ba-b074-000000000001",
        "tx:ba1822ac4b4698f1533fd98a810145f5",
        "return:6d18f2dd4ea59986c06feb088318bbf9",
    ]


SAME = {
    "prefixes": re.sub(rb"<(/?)(\w)", rb"<\1p:\2", ORDER).replace(b"xmlns=", b"xmlns:p="),
    "envelope": b'<Env xmlns="urn:bank"><AppHdr><MsgId>other</MsgId></AppHdr><Body>' + BODY + b"</Body></Env>",
    "national": re.sub(rb"urn:iso[^\"]*", b"http://bank.example/pain.001.001.09.ch.03.xsd", ORDER),
    "version 03": re.sub(rb"</?Dt>", b"", ORDER.replace(b"001.001.09", b"001.001.03")),
    "indented": re.sub(rb">(?=[^\n])", b">\r\n  ", BODY),
    "blank lines first": b"\n\n" + ORDER,
    "byte order mark": b"\xef\xbb\xbf" + ORDER,
    "UTF-16, declared as UTF-8": ORDER.decode().encode("utf-16"),
    "UTF-8, declared as UTF-16": ORDER.replace(b"UTF-8", b"utf-16"),
    "Windows-1252": ORDER.decode().replace("UTF-8", "windows-1252").encode("cp1252"),
    "CDATA and comments": ORDER.replace(b"wages", b"<![CDATA[wa]]><!-- no -->ges"),
    "other spellings of amounts": ORDER.replace(b">10.00<", b">+010.<"),
    "as soon as possible": ORDER.replace(b"<Dt>2026-01-05", b"<Dt>1999-01-01"),
    "supplementary data": ORDER.replace(
        b"</RmtInf>", b'</RmtInf><SplmtryData><Envlp><x xmlns="urn:x"><Amt>1</Amt></x></Envlp></SplmtryData>'
    ),
}


@pytest.mark.parametrize("form", SAME)
def test_the_same_order_in_another_form_is_read_the_same(form):
    assert is_xml(SAME[form][:4096])
    assert read(SAME[form]) == read(ORDER)


def changed(old, new, data=ORDER):
    assert old in data
    return data.replace(old, new, 1)


FLAWS = {
    "AM10 .*CtrlSum is '28.14'.* 28.15": changed(b"28.150", b"28.14"),
    "AM10 the PmtInf at line 4": changed(b"<NbOfTxs>1</NbOfTxs>", b"<CtrlSum>9</CtrlSum>"),
    "AM10 .*TtlIntrBk": changed(
        b"<SttlmInf>", b'<TtlIntrBkSttlmAmt Ccy="EUR">2</TtlIntrBkSttlmAmt><SttlmInf>', TRANSFER
    ),
    "AM18 .*'3'.* 2": changed(b"<NbOfTxs>2", b"<NbOfTxs>3"),
    "AM18 the PmtInf": changed(b"<NbOfTxs>1", b"<NbOfTxs>2"),
    "AM18 .*missing": changed(b"<NbOfTxs>2</NbOfTxs>", b""),
    "AM12 payment 2 at line 7.*2 decimals": changed(b">18.150<", b">18.151<"),
    "AM12 .*'10,00'": changed(b">10.00<", b">10,00<"),
    "AM12 .*'-10.00'": changed(b">10.00<", b">-10.00<"),
    "AM12 .*'1e1'": changed(b">10.00<", b">1e1<"),
    "AM12 .*18 digits": changed(b">10.00<", b">" + b"9" * 18 + b"<"),
    "AM03 .*'EURO'": changed(b'"EUR"', b'"EURO"'),
    "AM03 .*debtor account, USD": changed(b"</Id></DbtrAcct>", b"</Id><Ccy>USD</Ccy></DbtrAcct>"),
    "AM03 .*EqvtAmt": changed(b'<InstdAmt Ccy="EUR">10.00</InstdAmt>', b'<EqvtAmt><Amt Ccy="EUR">1</Amt></EqvtAmt>'),
    "AC01 .*check digits": changed(b"NL91", b"NL92"),
    "AC01 .*without spaces": pain001(Payment("E1", "a b")),
    "DT01 .*2026-02-30": changed(b"<Dt>2026-01-05", b"<Dt>2026-02-30"),
    "DT01 .*a year before": changed(b"<Dt>2026-01-05", b"<Dt>2020-01-05"),
    "DT01 .*CreDtTm": changed(b"2026-01-05T09:00:00Z", b"yesterday"),
    "FF01 payments 1 and 3 .*E1": pain001(Payment("E1"), Payment("E2"), Payment("E1", BOB)),
    "FF01 payments 1 and 2 .*E1": pain001(Payment("E1"), Payment("E1", BOB), Payment("E2")),
    "FF01 payments 1 and 2 .*E": pain001(Payment("E"), Payment("E")),
    "FF01 .*UETR": pacs008(Payment("E1", uetr=UETRS[1]), Payment("E2", BOB, uetr=UETRS[1])),
    "CH21 .*UETR": pacs008(Payment("E1")),
    "CH21 .*original": pacs004(Payment("")),
    "CH21 .*MsgId": changed(b"<MsgId>M1</MsgId>", b""),
    "FF01 .*MsgId": changed(b"M1", b"&lt;" * 36),
    "FF01 .*PmtMtd": changed(b"TRF", b"CHK"),
    "FF01 .*UUID": changed(UETRS[1].encode(), b"none", TRANSFER),
    "FF01 .*no payment": pain001(),
    "FF01 the PmtInf.*no payment": changed(b"<PmtInf>", b"<PmtInf/><PmtInf>"),
    "FF01 .*InstdAmt is repeated": changed(b"</Amt>", b'<InstdAmt Ccy="EUR">1</InstdAmt></Amt>'),
    "FF01 .*MsgId is out of": changed(b"</GrpHdr>", b"<MsgId>M2</MsgId></GrpHdr>"),
    "FF01 .*no b in InstdAmt": changed(b">10.00<", b">1<b/>0.00<"),
    "FF01 .*namespace 'urn:x'": changed(b"<InstdAmt", b'<InstdAmt xmlns="urn:x"'),
    "FF01 .*signed": changed(b"</Document>", b'<Signature xmlns="urn:x"/></Document>'),
    "FF01 .*second Document": b"<Env>" + BODY * 2 + b"</Env>",
    "FF01 .*it is pain.008.001.08": changed(b"001.001.09", b"008.001.08"),
    "FF01 .*without an ISO": b"<html/>",
    "FF01 .*truncated": ORDER[:-30],
    "FF01 .*encoding that it declares": ORDER.decode().encode("cp1252"),
    "FF01 .*save it as UTF-8": changed(b"UTF-8", b"shift_jis"),
    "FF01 .*DOCTYPE": changed(b"<Document", b'<!DOCTYPE a [<!ENTITY a "aa"><!ENTITY b "&a;&a;">]><Document'),
    "FF01 .*nested": changed(b"<Dbtr/>", b"<a>" * xml_parser.DEPTH_MAX),
}


@pytest.mark.parametrize("said", FLAWS)
def test_a_flaw_refuses_the_whole_message(said):
    assert re.match(said, refusal(io.BytesIO(FLAWS[said])))


@pytest.mark.parametrize(
    "payments",
    [
        [Payment("NOTPROVIDED"), Payment("NOTPROVIDED"), Payment("E")],
        [Payment("SALARY"), Payment("SALARY", BOB)],
        [Payment("1"), Payment("2"), Payment("1", debtor=BOB)],
    ],
)
def test_end_to_end_ids_may_be_absent_or_constant_or_those_of_another_debtor(payments):
    assert len({transfer.id for transfer in read(pain001(*payments))}) == len(payments)


def test_text_that_is_too_long_for_a_reference_continues_in_the_metadata():
    (transfer,) = read(pain001(Payment("E1", text=f"{'a' * 140}</Ustrd><Ustrd>more")))

    assert transfer.reference + transfer.metadata["reference_continued"] == "a" * 140 + " more"


class Endless:
    def __init__(self, start, pieces):
        self._pieces, self.size = chain([start], pieces), 0

    def read(self, _size):
        piece = next(self._pieces)
        self.size += len(piece)
        return piece


@pytest.mark.parametrize(
    ("start", "filler"),
    [(b"", b" "), (b"<Nm>", b"a"), (b"<!--", b"a"), (b'<Nm a="', b"a"), (b"<", b"a"), (b"", b"<Nm/>"), (b"", b"<Nm>")],
)
def test_endless_input_is_refused_after_a_little_of_it(start, filler):
    file = Endless(ORDER.partition(b"<Dbtr/>")[0] + start, repeat(filler * 20_000))

    assert refusal(file).startswith("FF01")
    assert file.size < 2 * xml_parser.PAYMENT_BYTES_MAX


@pytest.mark.parametrize("name", [b"<n%d/>", b'<Nm n%d=""/>', b'<Nm xmlns:n%d="urn:x"/>'])
def test_endless_new_names_are_refused(name):
    names = b"".join(name % number for number in range(xml_parser.NAMES_MAX))

    assert "different names" in refusal(io.BytesIO(changed(b"<Dbtr/>", names)))


@pytest.mark.parametrize("version", ["03", "09", "10", "11"])
def test_what_sepaxml_writes_is_read(version):
    payer = {"name": "Firm", "IBAN": FIRM, "BIC": "BANKDEFFXXX", "batch": version != "09", "currency": "EUR"}
    order = SepaTransfer(payer, schema=f"pain.001.001.{version}", clean=False)
    for iban, cents in ((ANN, 123456), (BOB, 7)):
        day = datetime.date.today()
        order.add_payment({"name": "P", "IBAN": iban, "amount": cents, "execution_date": day, "description": "<ü>"})

    payments = list(IsoMessage(machine_clock()).read(io.BytesIO(order.export(validate=False))))

    assert [(each.credit_account, each.amount, each.reference, names.due) for each, names in payments] == [
        (ANN, 123456, "<ü>", ""),
        (BOB, 7, "<ü>", ""),
    ]


def test_the_iso_sample_is_valid_and_has_the_payments_of_the_csv_sample(tmp_path):
    table, message = (
        write_sample(tmp_path, SampleOptions(50, 300, is_iso=is_iso)).payments for is_iso in (False, True)
    )

    assert len(list(valid(message.read_bytes()).iter("CdtTrfTxInf"))) == 300
    assert check_file(PayOptions(message)).totals == check_file(PayOptions(table)).totals
    assert sorted(path.name for path in tmp_path.iterdir()) == ["accounts.csv", "payments.csv", "payments.xml"]
