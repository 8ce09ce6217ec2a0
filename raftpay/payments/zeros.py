"""Notices a paid file whose ids have lost their leading zeros in a spreadsheet: 101 would pay 000101 again, as
would 101.0.
"""

from collections.abc import Iterable
from typing import Final

from raftpay.client import AsyncClient
from raftpay.errors import ConfigError
from raftpay.ledger import Transfer
from raftpay.payments.lines import LineBatch
from raftpay.payments.register import before_payments, moment

# So many lines are tried, from all parts of the file, and as many from its start, where trial lines come from;
# each with every width up to this.
_LINES_MAX: Final = 100
_WIDTH_MAX: Final = 24


async def check_leading_zeros(batches: Iterable[LineBatch], client: AsyncClient, name: str) -> None:
    """Raises ConfigError if a line was paid under an id that differs from its own only in such zeros."""
    sample, step, count = list[tuple[int, Transfer]](), 1, 0
    first = list[tuple[int, Transfer]]()
    for batch in batches:
        for line, payment in zip(batch.lines, batch.events, strict=True):
            if payment.id.removesuffix(".0").isdigit() and isinstance(payment, Transfer):
                if count < _LINES_MAX:
                    first.append((line, payment))
                elif count % step == 0:
                    sample.append((line, payment))
                if len(sample) > _LINES_MAX:
                    sample, step = sample[::2], 2 * step
                count += 1
    others = [
        (line, payment, other)
        for line, payment in first + sample
        for number in [str(int(payment.id.removesuffix(".0")))]
        for width in range(len(number), _WIDTH_MAX + 1)
        if (other := number.zfill(width)) != payment.id
    ]
    if not others:
        return
    with before_payments():
        found = await client.lookup_transfers([other for _, _, other in others])
    for (line, payment, other), paid in zip(others, found, strict=True):
        said = (payment.debit_account, payment.credit_account, payment.amount)
        if paid is not None and (paid.debit_account, paid.credit_account, paid.amount) == said:
            raise ConfigError(
                f"{name}, line {line} has the id {payment.id}, and the same payment was made with the id {other} at "
                f"{moment(paid.timestamp)}. A spreadsheet may have changed its zeros. Nothing was sent. Use "
                "the file with its original ids. Only if all of these are new payments: --run NAME pays them"
            )
