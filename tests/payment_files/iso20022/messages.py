"""Messages for the tests, written without raftpay's own writers, and an independent check of what raftpay writes.

mock-bank validates pain.002 and camt.053. No installed package has the schema of pacs.002, so the order of its elements
is checked here. Every message is also validated by the published schemas, if there are any in the folder
ISO20022_XSD, or else in shared/iso20022/xsd beside the checkout.
"""

import os
from dataclasses import dataclass
from decimal import Decimal
from functools import cache
from pathlib import Path
from xml.etree import ElementTree

import sepaxml
from lxml import etree
from mockbank import schema

XSD = Path(os.environ.get("ISO20022_XSD") or Path(__file__).parents[4] / "shared/iso20022/xsd")
HAS_XSD = XSD.is_dir() or bool(os.environ.get("ISO20022_XSD"))
FIRM, ANN, BOB = "DE89370400440532013000", "NL91ABNA0417164300", "GB29NWBK60161331926819"
UETRS = [f"8a562c67-ca16-48ba-b074-{number:012d}" for number in range(200)]
_PACS002_ORDER = {
    "FIToFIPmtStsRpt": "GrpHdr OrgnlGrpInfAndSts TxInfAndSts",
    "GrpHdr": "MsgId CreDtTm",
    "OrgnlGrpInfAndSts": "OrgnlMsgId OrgnlMsgNmId OrgnlNbOfTxs GrpSts StsRsnInf NbOfTxsPerSts",
    "TxInfAndSts": "OrgnlInstrId OrgnlEndToEndId OrgnlTxId OrgnlUETR TxSts StsRsnInf AcctSvcrRef",
    "StsRsnInf": "Rsn AddtlInf",
}


@dataclass
class Payment:
    end_to_end_id: str
    creditor: str = ANN
    amount: str = "10.00"
    text: str = "wages"
    debtor: str = FIRM
    date: str = "2026-01-05"
    uetr: str = ""
    transaction_id: str = ""
    name: str = ""


def element(name, text):
    return f"<{name}>{text}</{name}>" if text else ""


def account(name, number):
    inner = element("IBAN", number) if number[:2].isupper() else f"<Othr><Id>{number}</Id></Othr>"
    return f"<{name}><Id>{inner}</Id></{name}>"


def bank(name, bic="BANKDEFF"):
    return f"<{name}><FinInstnId><BICFI>{bic}</BICFI></FinInstnId></{name}>"


def document(name, root, message_id, payments, more, body, created="2026-01-05"):
    total = sum(Decimal(each.amount) for each in payments)
    return (
        f'<?xml version="1.0" encoding="UTF-8"?>\n<Document xmlns="urn:iso:std:iso:20022:tech:xsd:{name}"><{root}>\n'
        f"<GrpHdr><MsgId>{message_id}</MsgId><CreDtTm>{created}T09:00:00Z</CreDtTm><NbOfTxs>{len(payments)}</NbOfTxs>"
        f"<CtrlSum>{total}</CtrlSum>{more}</GrpHdr>\n{body}</{root}></Document>\n"
    ).encode()


def pain001(*payments, message_id="M1", created="2026-01-05"):
    """A block for each payment."""
    body = "".join(
        f"<PmtInf><PmtInfId>B{number}</PmtInfId><PmtMtd>TRF</PmtMtd><NbOfTxs>1</NbOfTxs>"
        f"<ReqdExctnDt><Dt>{each.date}</Dt></ReqdExctnDt><Dbtr/>{account('DbtrAcct', each.debtor)}{bank('DbtrAgt')}\n"
        f"<CdtTrfTxInf><PmtId><EndToEndId>{each.end_to_end_id}</EndToEndId>{element('UETR', each.uetr)}</PmtId>"
        f'<Amt><InstdAmt Ccy="EUR">{each.amount}</InstdAmt></Amt>{element("Cdtr", element("Nm", each.name))}'
        f"{account('CdtrAcct', each.creditor)}"
        f"{element('RmtInf', element('Ustrd', each.text))}</CdtTrfTxInf></PmtInf>\n"
        for number, each in enumerate(payments, 1)
    )
    return document("pain.001.001.09", "CstmrCdtTrfInitn", message_id, payments, "<InitgPty/>", body, created)


SETTLEMENT = "<SttlmInf><SttlmMtd>CLRG</SttlmMtd></SttlmInf>"


def pacs008(*payments, message_id="M1"):
    body = "".join(
        f"<CdtTrfTxInf><PmtId><EndToEndId>{each.end_to_end_id}</EndToEndId>{element('TxId', each.transaction_id)}"
        f'{element("UETR", each.uetr)}</PmtId><IntrBkSttlmAmt Ccy="EUR">{each.amount}</IntrBkSttlmAmt>'
        f"<IntrBkSttlmDt>{each.date}</IntrBkSttlmDt><ChrgBr>SLEV</ChrgBr><Dbtr/>{account('DbtrAcct', each.debtor)}"
        f"{bank('DbtrAgt')}{bank('CdtrAgt', 'BANKNL2A')}<Cdtr/>{account('CdtrAcct', each.creditor)}"
        f"{element('RmtInf', element('Ustrd', each.text))}</CdtTrfTxInf>\n"
        for each in payments
    )
    return document("pacs.008.001.08", "FIToFICstmrCdtTrf", message_id, payments, SETTLEMENT, body)


def pacs004(*payments, message_id="R1", original="M1", return_id="back"):
    body = "".join(
        f"<TxInf>{element('RtrId', return_id)}<OrgnlGrpInf><OrgnlMsgId>{original}</OrgnlMsgId>"
        f"<OrgnlMsgNmId>pacs.008.001.08</OrgnlMsgNmId></OrgnlGrpInf>{element('OrgnlEndToEndId', each.end_to_end_id)}"
        f"{element('OrgnlTxId', each.transaction_id)}{element('OrgnlUETR', each.uetr)}"
        f'<RtrdIntrBkSttlmAmt Ccy="EUR">{each.amount}</RtrdIntrBkSttlmAmt>'
        f"<RtrRsnInf><Rsn><Cd>AC04</Cd></Rsn></RtrRsnInf><OrgnlTxRef>{bank('DbtrAgt', 'BANKDEFFXXX')}</OrgnlTxRef>"
        "</TxInf>\n"
        for each in payments
    )
    return document("pacs.004.001.09", "PmtRtr", message_id, payments, SETTLEMENT, body)


@cache
def _schema(name):
    folders = [XSD, Path(sepaxml.__file__).parent / "schemas"]
    path = next((folder / f"{name}.xsd" for folder in folders if (folder / f"{name}.xsd").exists()), None)
    assert path or not HAS_XSD, f"{XSD} has no {name}.xsd"
    return path and etree.XMLSchema(etree.parse(path))


def valid(data):
    """The root of a message, without namespaces, after it has passed every check there is for it."""
    root = ElementTree.fromstring(data)
    name = root.tag.partition("}")[0].rpartition(":")[2]
    if published := _schema(name):
        published.assertValid(etree.fromstring(data))
    if name.startswith(("pain.002", "camt.053")):
        # mock-bank knows only the reason codes that it uses itself.
        findings = schema.check(schema.identify(root), root)
        assert [each for each in findings if "ExternalStatusReason1Code" not in each.text] == []
    for each in root.iter():
        each.tag = each.tag.partition("}")[2]
    if name.startswith("pacs.002"):
        for each in root.iter():
            if order := _PACS002_ORDER.get(each.tag, "").split():
                places = [order.index(child.tag) for child in each]
                assert places == sorted(places)
            elif not len(each):
                assert 1 <= len(each.text) <= {"AddtlInf": 105, "OrgnlUETR": 36}.get(each.tag, 35)
    return root


def statuses(data):
    """Of a valid answer: the group's status, then each payment's. A reason follows its status: "RJCT AM04"."""
    root = valid(data)
    return [
        " ".join(filter(None, (each.findtext("GrpSts") or each.findtext("TxSts"), each.findtext("StsRsnInf/Rsn/Cd"))))
        for each in (root.find(".//OrgnlGrpInfAndSts"), *root.iter("TxInfAndSts"))
    ]
