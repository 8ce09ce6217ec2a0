"""Keeps two messages that arrive at the same moment from both making one payment of a pain.001.

A payment is booked together with its *claims*, or not at all. A claim is a record in the register whose id follows from
the payment's accounts, amount, date and EndToEndId or text, and whose reference is the payment's id. The ledger accepts
that id once. The other message's payment stays pending, and duplicates.py judges it when that message is sent again.
A payment that is a few days late also claims today's date, so that exports of different days are kept apart too.

The payment cannot have that id itself. A rejection would spend it, although a later message may make the payment.

Once duplicates.py has judged a payment, its `target_id` lists the id for a record of its rejection, then its claims.
"""

from collections.abc import Iterator, Sequence

from msgspec.structs import replace

from raftpay.model import Transfer, TransferFlag
from raftpay.model.file_records import ISO_PREFIX, digest
from raftpay.payment_files.iso20022.values import DAY, NOT_PROVIDED, full_text
from raftpay.payment_files.register import register_record


def claim_key(payment: Transfer, end_to_end_id: str, day: str) -> str:
    """Return the hash that equal payments of one debtor share. Ledgers store it, so the formula must not change."""
    text = payment.reference if end_to_end_id == NOT_PROVIDED else ""
    return digest(f"{payment.credit_account}\0{end_to_end_id}\0{payment.amount}\0{payment.currency}\0{day}\0{text}")


def occurrence_key(key: str, occurrence: int) -> str:
    """Return the key of the first, second or a later one of a message's equal payments."""
    return key if occurrence == 1 else digest(f"{key} {occurrence}")


def claim_id(payment: Transfer, key: str) -> str:
    # Nodes reserve ids of this form for the account's owner. The eight digits make a collision less likely.
    return f"{ISO_PREFIX}{payment.debit_account}:{key[:16]}:{int(key[16:], 16) % 10**8:08}"


def rejection_key(payment: Transfer, end_to_end_id: str) -> str:
    """Return the key of the record of such a payment's first rejection. Without an id, its text and date count."""
    return claim_key(payment, end_to_end_id or f"\0{full_text(payment)}\0{(payment.metadata or {})[DAY]}", "rejected")


def with_claims(payments: Sequence[Transfer]) -> Iterator[Transfer]:
    """Yield a chain for each payment. The claims come first, so that no other refusal hides a taken one."""
    for payment in payments:
        for claim in payment.target_id.split()[1:]:
            yield register_record(claim, payment.id, flags=TransferFlag.LINKED)
        yield replace(payment, target_id="")
