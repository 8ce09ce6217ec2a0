"""The messages that are read, and where their values are. Other elements are skipped.

Paths are listed in the order of the schema, and a message must keep that order. `*` marks an element that may repeat.
"""

import re
from dataclasses import dataclass, replace
from typing import Final

ORDER: Final = "pain.001"
TRANSFER: Final = "pacs.008"
RETURN: Final = "pacs.004"


@dataclass(frozen=True, slots=True)
class MessageLayout:
    """kind: the message without its version. root: the element in Document.

    header, block, payment: paths below root, below each block_element (only pain.001 has one), and below each
        payment_element.
    amount, total: the paths of a payment's amount, and of the header's total amount.
    """

    kind: str
    root: str
    header: tuple[str, ...]
    payment_element: str
    payment: tuple[str, ...]
    amount: str
    total: str = ""
    block_element: str = ""
    block: tuple[str, ...] = ()


def _under(element: str, *paths: str) -> tuple[str, ...]:
    return tuple(f"{element}/{path}" for path in paths)


def _account(element: str) -> tuple[str, ...]:
    return _under(element, "Id/IBAN", "Id/Othr/Id", "Ccy")


def agent_paths(element: str) -> tuple[str, ...]:
    """The ways to identify a bank."""
    return _under(f"{element}/FinInstnId", "BICFI", "ClrSysMmbId/MmbId", "LEI", "Nm", "Othr/Id")


def _block(*dates: str) -> tuple[str, ...]:
    return ("PmtInfId", "PmtMtd", "NbOfTxs", "CtrlSum", *dates, *_account("DbtrAcct"))


_HEADER: Final = _under("GrpHdr", "MsgId", "CreDtTm", "NbOfTxs", "CtrlSum")
_REMITTANCE: Final = _under("RmtInf", "Ustrd*", "Strd*/RfrdDocInf*/Nb", "Strd*/CdtrRefInf/Ref", "Strd*/AddtlRmtInf*")
REMITTANCE: Final = tuple(path.replace("*", "") for path in _REMITTANCE)

_ORDER: Final = MessageLayout(
    ORDER,
    "CstmrCdtTrfInitn",
    _HEADER,
    "CdtTrfTxInf",
    (
        *_under("PmtId", "InstrId", "EndToEndId", "UETR"),
        *_under("Amt", "InstdAmt", "EqvtAmt/Amt"),
        *_account("CdtrAcct"),
        *_REMITTANCE,
    ),
    amount="Amt/InstdAmt",
    block_element="PmtInf",
    block=_block("ReqdExctnDt/Dt", "ReqdExctnDt/DtTm"),
)
_TRANSFER: Final = MessageLayout(
    TRANSFER,
    "FIToFICstmrCdtTrf",
    _under("GrpHdr", "MsgId", "CreDtTm", "XpryDtTm", "NbOfTxs", "CtrlSum", "TtlIntrBkSttlmAmt", "IntrBkSttlmDt"),
    "CdtTrfTxInf",
    (
        *_under("PmtId", "InstrId", "EndToEndId", "TxId", "UETR"),
        *("IntrBkSttlmAmt", "IntrBkSttlmDt", "SttlmTmReq/RjctTm", "AddtlDtTm/XpryDtTm"),
        *_account("DbtrAcct"),
        *agent_paths("DbtrAgt"),
        *_account("CdtrAcct"),
        *_REMITTANCE,
    ),
    amount="IntrBkSttlmAmt",
    total="GrpHdr/TtlIntrBkSttlmAmt",
)
_RETURN: Final = MessageLayout(
    RETURN,
    "PmtRtr",
    (
        *_HEADER,
        *_under("GrpHdr", "TtlRtrdIntrBkSttlmAmt", "IntrBkSttlmDt", *agent_paths("InstgAgt"), *agent_paths("InstdAgt")),
        "OrgnlGrpInf/OrgnlMsgId",
    ),
    "TxInf",
    (
        *("RtrId", "OrgnlGrpInf/OrgnlMsgId", "OrgnlInstrId", "OrgnlEndToEndId", "OrgnlTxId", "OrgnlUETR"),
        *("RtrdIntrBkSttlmAmt", "IntrBkSttlmDt", "SttlmTmReq/RjctTm"),
        *agent_paths("InstdAgt"),
        *agent_paths("RtrChain/CdtrAgt"),
        *_under("RtrRsnInf*", "Rsn/Cd", "AddtlInf*"),
        *agent_paths("OrgnlTxRef/DbtrAgt"),
    ),
    amount="RtrdIntrBkSttlmAmt",
    total="GrpHdr/TtlRtrdIntrBkSttlmAmt",
)

_ORDER_03: Final = replace(_ORDER, block=_block("ReqdExctnDt"))
LAYOUTS: Final = {
    # 002 and 003 are German variants.
    **dict.fromkeys(("pain.001.002.03", "pain.001.003.03"), _ORDER_03),
    **{f"{ORDER}.001.{version:02}": _ORDER_03 if version < 8 else _ORDER for version in range(3, 14)},
    **{f"{TRANSFER}.001.{version:02}": _TRANSFER for version in range(8, 15)},
    **{f"{RETURN}.001.{version:02}": _RETURN for version in range(9, 16)},
}
EXPECTED: Final = "pain.001.001.03 to .13, pacs.008.001.08 to .14 or pacs.004.001.09 to .15"


def name_in(namespace: str) -> str:
    """The name of the message, such as pain.001.001.09, or "". National namespaces put their own text around it."""
    found = re.search(r"[a-z]{4}\.[0-9]{3}\.[0-9]{3}\.[0-9]{2}", namespace)
    return found[0] if found else ""
