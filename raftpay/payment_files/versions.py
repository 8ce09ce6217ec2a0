"""Compares a payment file with its earlier versions, to find which of its lines they have already paid.

intake.py calls this module before anything is sent. A *run* is the ledger's record of paying one version of a file, and
a file's *history* is all its runs. To *use up* (spend) an unpaid id, a transfer of amount 0 is written with it.

A file is recognised by its bytes, or else by its name. The same bytes are always the same payments. New bytes under a
known name may be next month's payments or a correction, so the user has to say which, with --run or --rest.

The earlier payments are read from the ledger, so this works from any machine. A line with the same content as a paid
one is given that payment's id, and so cannot be paid again. If both versions have an id column, lines are matched by
id. Nothing else is guessed: if a paid line has vanished, only a person can tell whether another line is its edited
form.
"""

import sqlite3
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from hashlib import blake2b
from operator import eq
from typing import Final

import msgspec

from raftpay import money
from raftpay.client import AsyncClient
from raftpay.ledger import Transfer, TransferFlag, TransferRecord
from raftpay.payment_files.ids import content_of
from raftpay.payment_files.register import (
    FILES,
    ITEMS_PER_REQUEST,
    FileRegister,
    FileRun,
    before_payments,
    is_payment,
    register_record,
)
from raftpay.payment_files.submitter import PaymentSubmitter, id_probe


@dataclass(frozen=True, slots=True)
class FileVersion:
    """Identifies one version of a payment file, by its name and the digest of its bytes (`content`)."""

    name: str
    content: str
    lines: int
    # Whether the file has an id column.
    has_ids: bool


@dataclass(frozen=True, slots=True)
class RunChoice:
    """The run that will pay a file, together with the runs of the file's earlier versions."""

    # The record of paying this version of the file. Its `begun_at` is 0 if it is not in the ledger yet.
    run: FileRun
    # The runs of the file's earlier versions, whose payments must not be made again.
    earlier: Sequence[FileRun] = ()


def choose_run(history: Sequence[FileRun], version: FileVersion, *, run_name: str) -> RunChoice:
    """Choose the run that pays this version of a file: an existing run to resume, or a new one.

    `history` has all known runs of the file, oldest first. `run_name` is the value of --run.
    """
    versions = _versions_of(history, version, run_name)
    if versions and versions[-1].content == version.content and not _has_lost_ids(versions[-1]):
        return RunChoice(versions[-1], versions[:-1])
    run = next_run(history, version, run_name=run_name)
    if versions:
        # All versions of the same payments have the same `base`, which is the number of the first one's run.
        run = replace(run, base=versions[-1].base, name=versions[-1].name)
    return RunChoice(run, versions)


def _versions_of(history: Sequence[FileRun], version: FileVersion, run_name: str) -> list[FileRun]:
    """Return the runs of the versions that this file continues, oldest first, or none if its payments are new.

    Those are one run and the other versions of the same payments. With --run, it is the latest run of that name.
    Otherwise it is the latest run with the same bytes, or else the latest run of all.
    """
    if run_name:
        known = [run for run in history if run.is_named(run_name)]
    else:
        with_same_bytes = [run for run in history if run.content == version.content]
        known = with_same_bytes or list(history)
    if not known:
        return []
    return [run for run in history if run.base == known[-1].base]


def next_run(history: Sequence[FileRun], version: FileVersion, *, run_name: str) -> FileRun:
    """Return a run that would follow `history`, and that continues no earlier version."""
    number = len(history) + 1
    return FileRun(
        history=history[0].history if history else version.content,
        number=number,
        content=version.content,
        lines=version.lines,
        has_ids=version.has_ids,
        base=number,
        name=run_name,
        file=version.name,
    )


def _has_lost_ids(run: FileRun) -> bool:
    """Return whether another file took over this run's unpaid lines and used up their ids, so a new run is needed."""
    # Ids from an id column do not depend on the run. Nor do those of an `adopted` run, which continues a file that was
    # begun before release 0.1.0, with ids derived from a name.
    return run.replaced_at > 0 and not (run.has_ids or run.adopted)


# At most this many differences are listed for the user, although all are counted.
SHOWN_MAX: Final = 50
# The number of hashes that `MinHashes` keeps, and the size of each.
MIN_HASHES_MAX: Final = 16
_MIN_HASH_BYTES: Final = 12


@dataclass(slots=True)
class VersionDifference:
    """How a file differs from what its earlier versions have paid."""

    # How many of the file's lines an earlier version has paid with the same content, and how many are unpaid.
    paid: int = 0
    unpaid: int = 0
    # The number of earlier payments for which the file no longer has a line.
    gone: int = 0
    # Whether some line has the id of an earlier payment, but different content.
    has_altered_id: bool = False
    # Whether some line has an unpaid id of an earlier version, while the latest version's run is unfinished. Another
    # command may be about to pay that id.
    has_unanswered_id: bool = False
    # The number of unpaid lines that have a new id but the content of an earlier payment.
    repeated: int = 0
    # Messages for the user: first about altered lines, then about lines that are gone, then about unpaid ones.
    shown: list[str] = field(default_factory=list)

    @property
    def has_new_ids(self) -> bool:
        """Whether all the file's ids are new, in that no earlier version has made a payment with any of them."""
        return not (self.paid or self.has_altered_id)

    @property
    def is_repeated(self) -> bool:
        """Whether so many lines equal earlier payments that the file may be a second export of them, with new ids."""
        # In a second export, a payment counts both as an unpaid line (its new id) and as gone (its old id). The smaller
        # of these two counts is the most payments that the versions could share, and half of that is enough.
        return self.repeated > 0 and 2 * self.repeated >= min(self.unpaid, self.gone)


class MinHashes:
    """Keeps the 16 smallest hashes of a file's payments. A slightly edited copy of the file shares most of them.

    They are recorded in the ledger, so that such a copy is recognised even under another file name.
    """

    def __init__(self) -> None:
        self._smallest: list[bytes] = []
        self._empty_hasher = blake2b(digest_size=_MIN_HASH_BYTES)

    def see(self, contents: Iterable[bytes]) -> None:
        """Add payments, each encoded by `content_of`."""
        smallest = self._smallest
        new_hasher = self._empty_hasher.copy
        # A hash is of interest only if it is below the largest one kept, or while there are too few.
        limit = smallest[-1] if len(smallest) == MIN_HASHES_MAX else b"\xff" * _MIN_HASH_BYTES
        for content in contents:
            hasher = new_hasher()
            hasher.update(content)
            if (payment_hash := hasher.digest()) < limit:
                smallest.append(payment_hash)
        self._smallest = sorted(set(smallest))[:MIN_HASHES_MAX]

    def __iter__(self) -> Iterator[str]:
        return (mark.hex() for mark in self._smallest)


class EarlierPayments:
    """Matches a file's lines with the payments of its earlier versions.

    The payments are kept in a temporary SQLite database, because they may not fit into memory.
    """

    def __init__(self, exponents: Mapping[str, int], *, has_ids: bool) -> None:
        self._exponents = exponents
        self._has_ids = has_ids
        self._database = sqlite3.connect("", isolation_level=None)
        # One row for each earlier payment. `line` is its line in the earlier version, `given` its id from that
        # version's id column or "", `content` its `content_of`, `id` its id in the ledger, and `text` describes it to
        # the user. `taken` is the line of this file that has matched it, or 0.
        self._database.execute(
            "CREATE TABLE payment (line INTEGER, given TEXT, content BLOB, id TEXT UNIQUE, text TEXT, taken INTEGER)"
        )
        self._database.execute("CREATE INDEX by_content ON payment (given, content, taken, line)")
        self._database.execute("CREATE INDEX by_line ON payment (line)")
        self._database.execute("CREATE INDEX by_content_alone ON payment (content)")
        # This table lists the ids from the earlier versions' id columns that have not been paid.
        self._database.execute("CREATE TABLE unpaid (given TEXT PRIMARY KEY)")
        # The database is temporary, so all work is done in one transaction, which is fastest.
        self._database.execute("BEGIN")
        self._database.row_factory = sqlite3.Row
        self._difference = VersionDifference()
        # The unpaid lines to show to the user, as (line number, description). `_altered` has those that resemble an
        # earlier payment, keyed by that payment's rowid. `_unpaid` has the others.
        self._altered: dict[int, tuple[int, str]] = {}
        self._unpaid: list[tuple[int, str]] = []
        # The last matched line's number in this file minus its number in the earlier version.
        self._shift = 0
        # Whether the latest earlier version has unanswered lines, which another command may be sending.
        self._is_last_unfinished = False

    async def read(
        self, client: AsyncClient, register: FileRegister, runs: Sequence[FileRun], *, deadline_s: float, is_final: bool
    ) -> None:
        """Load from the ledger all payments that `runs` have made.

        With `is_final`, the unpaid ids that these runs generated are used up, so that a late request cannot pay them.
        Ids from a file's id column are used up later, by `replace`, because the new version may still contain them.
        """
        for run in runs:
            self._is_last_unfinished = not run.through_at  # That time is 0 until every line has been answered.
            # A payment from before the first version was begun came from another file, and does not count. But if a run
            # is `listed`, other files are known to have paid some of its lines. Its ids then include those payments,
            # which may be of any age.
            since = 0 if run.listed else runs[0].since
            spends_ids = is_final and not run.has_ids
            # A refused payment is retried under a new id. With `is_retry`, the submitter sends our record under that
            # next id, which uses it up too.
            submitter = PaymentSubmitter(client, is_retry=spends_ids)
            line = 2  # The first line below the header.
            async for ids in register.ids(run):
                requests = [
                    register_record(payment_id, "replaced by a later version") if spends_ids else id_probe(payment_id)
                    for payment_id in ids
                ]
                # Neither kind of request moves money. Both reveal the id of the latest retry of a refused payment.
                with before_payments():
                    _, current_ids = await submitter.pay(requests, deadline_s=deadline_s)
                    records = await client.lookup_transfers(current_ids, deadline_s=deadline_s)
                self._store(run, ids, records, first_line=line, since=since)
                line += len(ids)

    def _store(
        self, run: FileRun, ids: Sequence[str], records: Sequence[TransferRecord | None], *, first_line: int, since: int
    ) -> None:
        """Store the payments made after the ledger time `since` with the `ids` of consecutive lines."""
        rows = []
        for line, (payment_id, record) in enumerate(zip(ids, records, strict=True), first_line):
            # Skip bookkeeping records, and payments made before this file was begun: neither paid its lines.
            if record is not None and record.debit_account != FILES and record.timestamp > since:
                given = payment_id if run.has_ids else ""
                text = describe_payment(record, given, self._exponents)
                rows.append((line, given, content_of(record), record.id, text))
        self._database.executemany("INSERT OR IGNORE INTO payment VALUES (?, ?, ?, ?, ?, 0)", rows)
        if run.has_ids:
            unpaid = [(given,) for given, record in zip(ids, records, strict=True) if record is None]
            self._database.executemany("INSERT OR IGNORE INTO unpaid VALUES (?)", unpaid)

    async def replace(self, client: AsyncClient, deadline_s: float) -> bool:
        """Use up the unpaid ids that earlier versions had and this one lacks, so that a late request cannot pay them.

        Call this after `take` was called for every line. Return False if one of the ids has been paid since `read`, in
        which case the comparison must be repeated.
        """
        submitter = PaymentSubmitter(client, is_retry=True)
        ids = self._database.execute("SELECT given FROM unpaid")
        while rows := ids.fetchmany(ITEMS_PER_REQUEST):
            notes = [register_record(given, "replaced by a later version") for (given,) in rows]
            with before_payments():
                _, current_ids = await submitter.pay(notes, deadline_s=deadline_s)
                records = await client.lookup_transfers(current_ids, deadline_s=deadline_s)
            if any(map(is_payment, records)):
                return False
        return True

    def take(self, line: int, payment: Transfer) -> str | None:
        """Return the id of the earlier payment that matches this line, or None. A payment matches only one line.

        The line is matched by its id, or else by its content with a payment that had no id of its own. Either way, it
        is counted for `difference`.
        """
        content = content_of(payment)
        # This version still has the id, so `replace` must not use it up.
        if self._database.execute("DELETE FROM unpaid WHERE given = ?", (payment.id,)).rowcount:
            self._difference.has_unanswered_id |= self._is_last_unfinished
        query = "SELECT rowid, line, id, content FROM payment WHERE given = ? AND taken = 0"
        row = self._database.execute(query, (payment.id,)).fetchone()
        if row and row["content"] != content:
            self._difference.has_altered_id = True
            self._count_unpaid(line, payment, row["rowid"])
            return None
        row = row or self._database.execute(f"{query} AND content = ? ORDER BY line LIMIT 1", ("", content)).fetchone()
        if row is None:
            is_repeated = self._database.execute(
                "SELECT 1 FROM payment WHERE content = ? LIMIT 1", (content,)
            ).fetchone()
            self._difference.repeated += bool(is_repeated)
            self._count_unpaid(line, payment, self._find_edited_payment(line - self._shift, content))
            return None
        rowid, earlier_line, payment_id, _ = row
        self._database.execute("UPDATE payment SET taken = ? WHERE rowid = ?", (line, rowid))
        self._difference.paid += 1
        self._shift = line - earlier_line
        return str(payment_id)

    def _find_edited_payment(self, earlier_line: int, content: bytes) -> int | None:
        """Return the rowid of an earlier payment that may have been edited into the line `content`, or None.

        That payment is unmatched, was on `earlier_line`, and agrees in at least two of payer, payee and amount.
        """
        rows = self._database.execute(
            "SELECT rowid, content FROM payment WHERE line = ? AND taken = 0", (earlier_line,)
        )
        parties_and_amount = msgspec.msgpack.decode(content)[:3]
        for rowid, paid_content in rows:
            if sum(map(eq, parties_and_amount, msgspec.msgpack.decode(paid_content)[:3])) >= 2:
                return int(rowid)
        return None

    def _count_unpaid(self, line: int, payment: Transfer, rowid: int | None) -> None:
        """Count an unpaid line. `rowid` is the earlier payment of which the line may be an edit, or None."""
        self._difference.unpaid += 1
        text = describe_payment(payment, payment.id if self._has_ids else "", self._exponents)
        if rowid is not None and rowid not in self._altered and len(self._altered) < SHOWN_MAX:
            self._altered[rowid] = (line, text)
        elif len(self._unpaid) < SHOWN_MAX:
            self._unpaid.append((line, text))

    def difference(self) -> VersionDifference:
        """Return how the file differs from its earlier versions. Call this after `take` for every line."""
        difference = self._difference
        (difference.gone,) = self._database.execute("SELECT count(*) FROM payment WHERE taken = 0").fetchone()
        query = "SELECT text FROM payment WHERE rowid = ? AND taken = 0"
        altered = []
        unpaid = self._unpaid
        for rowid, (line, text) in self._altered.items():
            paid = self._database.execute(query, (rowid,)).fetchone()
            if paid:
                altered.append(f"line {line}, altered: paid as {paid['text']}; now {text}")
            else:
                # A later line has matched that payment, so this line is not its edited form.
                unpaid.append((line, text))
        gone = self._database.execute(
            "SELECT rowid, line, text FROM payment WHERE taken = 0 ORDER BY line LIMIT ?", (2 * SHOWN_MAX,)
        )
        shown = list(altered)
        shown += (f"line {line} before, paid and gone: {text}" for row, line, text in gone if row not in self._altered)
        shown += (f"line {line}, not paid: {text}" for line, text in sorted(unpaid))
        # A message about an altered line covers two differences: an unpaid line, and a payment that is gone.
        more = difference.unpaid + difference.gone - len(altered) - len(shown[:SHOWN_MAX])
        difference.shown = [*shown[:SHOWN_MAX], *([f"and {more:,} more"] if more else [])]
        return difference

    def close(self) -> None:
        self._database.close()


def describe_payment(payment: Transfer | TransferRecord, given_id: str, exponents: Mapping[str, int]) -> str:
    """Describe a payment in one line for the user.

    `given_id` is its id from the file's id column, or "" to show none. `exponents` has the number of decimals of custom
    currencies.
    """
    currency = payment.currency
    amount = f"{money.format(payment.amount or 0, currency, exponent=exponents.get(currency))} {currency}"
    reference = f" {payment.reference!r}" if payment.reference else ""
    if payment.flags & TransferFlag.PENDING:
        reference += " (a hold)"
    return f"{payment.debit_account} to {payment.credit_account} {amount}{reference}{given_id and f', id {given_id}'}"
