"""Recognises what `raftpay pay` leaves in the ledger: the payments of a file, their retries, and its own records.

An id that the ledger has refused can never be used again. `--retry-refused` derives the next id from the refused one.
So each line has exactly one usable id, however often and by whomever the file is run.

`raftpay.payment_files` writes all of this, and its register.py and older_releases.py describe the records.
"""

import re
from hashlib import blake2b
from typing import Final

from raftpay.model.internal_accounts import FILE_HASH_LENGTH, FILES_ACCOUNT
from raftpay.model.records import TransferRecord
from raftpay.model.types import Transfer

# Every id that `--retry-refused` generates begins with this prefix.
RETRY_PREFIX: Final = "again:"
RUN_PREFIX: Final = "run:"
ISO_PREFIX: Final = "iso:"
_REGISTER_WORDS: Final = ("file", "name", "run", "through", "done", "ids", "again", r"like:\d+")
# The words with which the ids of the two patterns below begin, unless they begin with a file's hash.
ID_WORDS: Final = frozenset(word.partition(":")[0] for word in (*_REGISTER_WORDS, ISO_PREFIX))
# Matches the start of an id that `raftpay pay` generates for a table's records or payments. A caller that is limited to
# some accounts must not use one: the ids are predictable, and taking one would block somebody else's payment file.
PAY_COMMAND_ID: Final = re.compile(
    rf"({'|'.join(_REGISTER_WORDS)}):[0-9a-f]{{24}}"
    r"|file:[0-9a-f]{12}:successor$"
    rf"|[0-9a-f]{{{FILE_HASH_LENGTH}}}:\d+:\d+$"
)
# Matches the ids of an ISO 20022 message. Such an id names an account, and only that account's owner may use it. The
# owner may also use it for a zero transfer between the internal accounts in which `raftpay pay` records its files.
ISO_MESSAGE_ID: Final = re.compile(ISO_PREFIX + r"(?P<account>.*):[0-9a-f]{16}(:[0-9]{1,8}|:done)?")


def digest(text: str) -> str:
    """Return a hash of the text as 32 hexadecimal digits."""
    return blake2b(text.encode(), digest_size=FILE_HASH_LENGTH // 2).hexdigest()


def next_id(spent_id: str) -> str:
    """Return the id with which to retry a payment after the ledger has refused its id `spent_id`."""
    return RETRY_PREFIX + digest(spent_id)


def hold_status(hold: TransferRecord) -> str:
    """Return a hold's status. A partly captured hold counts as "posted", even if the rest has expired or was voided."""
    return "posted" if hold.captured else hold.pending_status


def is_same_payment(paid: TransferRecord, line: Transfer) -> bool:
    """Return whether payer, payee and amount agree. The other fields may differ."""
    return (paid.debit_account, paid.credit_account, paid.amount) == (
        line.debit_account,
        line.credit_account,
        line.amount,
    )


def is_list_entry(record: TransferRecord) -> bool:
    """Return whether a record only lists a file or a run. After a restore, another may take its id without harm."""
    kinds = (":runs", ":files", ":numbered", ":named")
    is_entry = record.id.rpartition(":")[0].endswith(kinds) or record.id.endswith(":begun")
    return is_entry and record.debit_account == FILES_ACCOUNT


def is_run(record: TransferRecord) -> bool:
    """Return whether a transfer is the record with which an earlier release began a version of a file."""
    return record.id.startswith(RUN_PREFIX) and record.debit_account == FILES_ACCOUNT


def run_record_id_of(payment_id: str) -> str:
    """Return the id of the `run:` record that generated `payment_id`. For any other id, it is meaningless."""
    return RUN_PREFIX + payment_id.rpartition(":")[0]


def run_name(record: TransferRecord) -> str:
    """Return the NAME/FILE part of a `run:` record."""
    return record.reference.split(" ", 4)[-1]


def is_same_run(one: TransferRecord, other: TransferRecord) -> bool:
    """Return whether two `run:` records with the same id describe the same payments. The file names may differ."""
    return one.reference.partition("/")[0] == other.reference.partition("/")[0]
