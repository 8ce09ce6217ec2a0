"""The register: what the ledger records about the runs of `raftpay pay`.

A *run* is a name that the user gives to a list of payments, such as wages-2026-12. No record decides which id a line
gets (ids.py), so a lost record never changes one. The records only let intake.py refuse a command that is a mistake.

A record is a transfer of amount 0 between two reserved accounts, and `raftpay history raftpay:files` lists them. Below,
RUN is a hash of the run's name, and CONTENT one of a file's bytes. The arrow points to the transfer's reference, and
the metadata has the names of the file and the run:

    name:RUN:key             -> KEY             the key with which the run began, or "" for none
    name:RUN:begun           -> "raftpay run"   by which the latest runs are found
    ids:CONTENT:runs:1, 2 …  -> ORIGIN          each way in which these bytes got ids: RUN, or the column of their ids
    ids:RUN:files:1, 2 …     -> CONTENT KEYS    each file of the run, and digests of its keys and (metadata) payments
    ids:KEYS:keys:1, 2 …     -> BASE64          the hashes of those keys, see key_lists.py
    ids:HASH:SPELLING                           a file has had ids with such zeros, see leading_zeros.py
    done:HASH                                   every line is paid; the hash is of CONTENT and ORIGIN

A new kind of record must reuse one of these prefixes, since nodes protect only those (model/file_records.py).
A run of release 0.12.0 has `name:RUN:key` too. older_releases.py reads the other records of earlier releases.
"""

import re
import unicodedata
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from itertools import batched
from typing import Final

from msgspec.structs import replace

from raftpay.client import AsyncClient
from raftpay.errors import BooksRestored, ClientError, ConfigError, NotAdmitted, NotCommitted, OutcomeUnknown, Rejected
from raftpay.model import (
    REFERENCE_LENGTH_MAX,
    Account,
    Transfer,
    TransferFlag,
    TransferQuery,
    TransferRecord,
    internal_accounts,
)
from raftpay.model.file_records import digest
from raftpay.model.types import METADATA_VALUE_LENGTH_MAX
from raftpay.support.shell import shell_quote
from raftpay.support.times import utc_text

# Each record is a transfer from the account FILES to the account RUNS.
FILES: Final = internal_accounts.FILES_ACCOUNT
RUNS: Final = internal_accounts.RUNS_ACCOUNT
CURRENCY: Final = internal_accounts.NO_CURRENCY
# One request looks up or writes this many transfers.
ITEMS_PER_REQUEST: Final = 2000
# The first request for a list looks up this many entries, since most lists are short.
_FIRST_ENTRIES: Final = 50
# The longest wait for an answer that the command can do without.
OPTIONAL_QUERY_S_MAX: Final = 3.0
DAY_NS: Final = 24 * 3600 * 10**9
BEGUN: Final = "raftpay run"
_RUNS_SHOWN_MAX: Final = 10
# The advice for the user after the ledger has lost payments, which may already have been paid out by other systems.
DATA_LOSS_ADVICE: Final = (
    "Before you go on, ask the operator whether `raftpay reconcile` will bring lost payments back. A payment that is "
    "sent again is booked only once, but do not pay out again what was already paid out"
)


def storable(name: str) -> str:
    """Return a name as metadata can hold it. It may have bytes that are not text in this locale."""
    return name.encode(errors="backslashreplace").decode()[:METADATA_VALUE_LENGTH_MAX]


def _whole_name(name: str) -> str:
    return unicodedata.normalize("NFC", name).encode(errors="backslashreplace").decode()


def name_suffix(name: str) -> str:
    """Return the hash with which a shortened --run name ends."""
    return f"~{digest(_whole_name(name))[:12]}"


def run_hash(name: str) -> str:
    """Return RUN for a run's name. Ledgers store it, so the formula must not change."""
    return digest(re.sub("[^ -~]|[/_]", "?", _whole_name(name)[:17]) + name_suffix(name))


def key_record_id(run: str) -> str:
    return f"name:{run_hash(run)}:key"


def key_text(key_names: Sequence[str]) -> str:
    """Return a key as its record stores it: a hash, and as much of the options as fits. For no key, return ""."""
    options = " ".join("--key " + name for name in key_names)
    return f"{digest(options)[:12]} {options}"[:REFERENCE_LENGTH_MAX] if options else ""


def next_entry_id(prefix: str, entries: Sequence[TransferRecord]) -> str:
    """Return the id of a list's next entry. After a restore, the list may have gaps."""
    last = int(entries[-1].id.rpartition(":")[2]) if entries else 0
    return f"{prefix}:{last + 1}"


def moment(time_ns: int) -> str:
    """Format a ledger time, given in nanoseconds, as UTC to the second."""
    return f"{utc_text(time_ns)}Z"


def is_payment(record: TransferRecord | None) -> bool:
    """Return whether a lookup has found a real transfer, and not nothing or a record of the register."""
    return record is not None and record.debit_account != FILES


def register_record(note_id: str, text: str = "", *, flags: int = 0, names: dict[str, str] | None = None) -> Transfer:
    """Return a record for the register: a transfer of amount 0 that carries `text` in its reference."""
    return Transfer(note_id, FILES, RUNS, 0, reference=text, flags=flags, currency=CURRENCY, metadata=names)


class FileRegister:
    """Reads and writes records. Raises OutcomeUnknown if no majority answers, and ConfigError for a refused request."""

    def __init__(self, client: AsyncClient) -> None:
        self.client = client

    async def open(self) -> None:
        """Create the two accounts of the records, and check that they are open.

        Without them the ledger would refuse a record, and a refused id can never be used again.
        """
        with before_payments():
            await self.client.create_accounts([Account(FILES, CURRENCY), Account(RUNS, CURRENCY)])
            accounts = await self.client.lookup_accounts([FILES, RUNS])
        if any(each is None or (each.status, each.currency) != ("open", CURRENCY) for each in accounts):
            raise ConfigError(
                f"no payment was sent: `pay` records the files that it starts in the accounts {FILES} and {RUNS}, "
                f"and one of them is not an open account in {CURRENCY}"
            )

    async def now_ns(self) -> int:
        with before_payments():
            return (await self.client.clock()).time

    async def lookup(self, ids: Sequence[str]) -> list[TransferRecord | None]:
        """Return the record with each id, or None."""
        if not ids:
            return []
        with before_payments():
            return [None if is_payment(record) else record for record in await self.client.lookup_transfers(ids)]

    async def key_of(self, run: str) -> list[str] | None:
        """Return the normalised names of the columns of a run's key, or None if no run has this name."""
        (record,) = await self.lookup([key_record_id(run)])
        if record is None:
            return None
        names = record.reference.split(" --key ")[1:]
        if key_text(names) != record.reference:
            raise ConfigError(
                f"the key of --run {shell_quote(run)} is too long to be remembered: give --key as for its first file"
            )
        return names

    async def entries(self, prefix: str) -> list[TransferRecord]:
        """Return the records PREFIX:1, PREFIX:2 and so on."""
        entries = list[TransferRecord]()
        numbers = range(1, _FIRST_ENTRIES + 1)
        while True:
            records = await self.lookup([f"{prefix}:{number}" for number in numbers])
            entries += filter(None, records)
            if records[-1] is None:
                return entries
            numbers = range(numbers.stop, numbers.stop + ITEMS_PER_REQUEST)

    async def latest_runs(self) -> Sequence[TransferRecord]:
        query = TransferQuery(reference=BEGUN, limit=_RUNS_SHOWN_MAX, newest_first=True)
        with before_payments():
            return [each for each in (await self.client.query_transfers(query)).items if not is_payment(each)]

    async def write(self, records: Iterable[Transfer]) -> None:
        with before_payments():
            for batch in batched(records, ITEMS_PER_REQUEST, strict=False):
                await self.client.create_transfers(list(batch))

    async def write_together(self, records: Sequence[Transfer]) -> None:
        """Write all of the records, or none of them if one of their ids is taken."""
        *linked, last = records
        await self.write([*(replace(record, flags=TransferFlag.LINKED) for record in linked), last])


def is_restored(error: BaseException | None) -> bool:
    """Return whether the error says that the ledger was restored since we connected, and may have lost payments."""
    if isinstance(error, OutcomeUnknown) and isinstance(error.rejection, BooksRestored):
        return True
    return error is not None and (isinstance(error, BooksRestored) or is_restored(error.__cause__))


def data_loss_error(evidence: str) -> OutcomeUnknown:
    """Return the error for a command during which the ledger was restored or failed over."""
    return OutcomeUnknown(
        f"the ledger was restored or a standby was promoted while this file was sent, so lines that were confirmed may "
        f"be missing ({evidence}). {DATA_LOSS_ADVICE}. Then run the same command again: it sends the missing lines"
    )


@contextmanager
def before_payments() -> Iterator[None]:
    """Wrap requests that are made before any payment is sent, so that their errors tell the user that nothing was sent.

    If the cluster did not answer, the message adds that an earlier command may have paid the file.
    """
    try:
        yield
    except ClientError as error:
        if isinstance(error, NotAdmitted) or isinstance(getattr(error, "rejection", None), NotAdmitted):
            raise NotCommitted(
                f"nothing was sent now: {error.args[0]}. {DATA_LOSS_ADVICE}. Then run the same command again"
            ) from error
        if is_restored(error):
            raise data_loss_error(error.args[0]) from error
        if isinstance(error, Rejected):
            raise ConfigError(f"nothing was sent now: the cluster refused {error}") from error
        raise OutcomeUnknown(
            f"this run sent nothing, and could not find out whether the file was paid before: {error}. "
            "Run the same command again"
        ) from error
