"""The payments of the sample town (payments/sample.py) as one pain.001.001.09, of any size in little memory."""

from collections import defaultdict
from collections.abc import Callable, Iterator
from decimal import Decimal
from itertools import count, islice
from typing import Final

from raftpay.payments.iso20022 import values

# Payments that are grouped by debtor at a time.
_GROUPED: Final = 50_000
# Fixed, so that the same seed gives the same bytes.
_DAY: Final = "2026-01-02"

PaymentRows = Iterator[tuple[str, ...]]


def pain001_pieces(message_id: str, rows: Callable[[], PaymentRows]) -> Iterator[str]:
    """The message in pieces. rows: gives the rows of payments.csv. It is called twice: the totals come first."""
    payments, total = 0, Decimal()
    for row in rows():
        payments, total = payments + 1, total + Decimal(row[3])
    yield (
        f"{values.document_start('pain.001.001.09')}<CstmrCdtTrfInitn>\n"
        f"<GrpHdr><MsgId>{message_id}</MsgId><CreDtTm>{_DAY}T09:00:00Z</CreDtTm><NbOfTxs>{payments}</NbOfTxs>"
        f"<CtrlSum>{total:f}</CtrlSum><InitgPty><Nm>Sample town</Nm></InitgPty></GrpHdr>\n"
    )
    left, numbers = rows(), count(1)
    while some := list(islice(left, _GROUPED)):
        blocks = defaultdict[str, list[tuple[str, ...]]](list)
        for row in some:
            blocks[row[1]].append(row)
        for debtor, block in blocks.items():
            yield (
                f"<PmtInf><PmtInfId>block-{next(numbers)}</PmtInfId><PmtMtd>TRF</PmtMtd>"
                f"<ReqdExctnDt><Dt>{_DAY}</Dt></ReqdExctnDt><Dbtr/><DbtrAcct>{values.account_id(debtor)}</DbtrAcct>"
                f"<DbtrAgt><FinInstnId/></DbtrAgt>\n{''.join(map(_pain001_payment, block))}</PmtInf>\n"
            )
    yield "</CstmrCdtTrfInitn>\n</Document>\n"


def _pain001_payment(row: tuple[str, ...]) -> str:
    payment_id, _, creditor, amount, currency, _, reference = row
    return (
        f"  <CdtTrfTxInf><PmtId><EndToEndId>{payment_id[-values.ID_LENGTH_MAX :]}</EndToEndId></PmtId>"
        f'<Amt><InstdAmt Ccy="{currency}">{amount}</InstdAmt></Amt><CdtrAcct>{values.account_id(creditor)}</CdtrAcct>'
        f"<RmtInf><Ustrd>{values.text(reference, len(reference))}</Ustrd></RmtInf></CdtTrfTxInf>\n"
    )
