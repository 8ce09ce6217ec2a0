"""The register: records in the ledger that say which payment files were begun and paid, and when.

From these records, a command on any machine learns whether a file is new, begun, paid, or a version of a paid file.
Being in the ledger, they always agree with it: a ledger restored from a backup has lost the records with the payments.

A record is a transfer of amount 0 between two reserved accounts. Its id is the key and its reference is the value.
`raftpay history raftpay:files` lists them. intake.py reads and writes them before a file is sent, and run.py records
the end.

A *run* is the record of paying one version of a file, and a file's runs form its *history*. For example, wages.csv is
paid (run 1), corrected (run 2), and filled with next month's wages under a new --run name (run 3). Runs 1 and 2 are
versions of the same payments, a *family*, and run 3 begins another. A *sketch* has short checksums of each payment of a
run. A *mark* is a hash by which a similar file is found (`MinHashes`). *The first build* is a version of raftpay from
before release 0.1.0, which wrote no records.

Below, CONTENT is the digest of a version's bytes, HISTORY is that of the first version, and N is a run's number. An id
that ends in 1, 2, 3 … belongs to a list that is spread over as many records as it needs:

    file:CONTENT, name:NAME     -> HISTORY      the history that a file belongs to, by its bytes or else by its name
    run:HISTORY:1, 2, 3 …       -> CONTENT LINES HAS_IDS[:ADOPTED or :+LISTED] BASE NAME/FILE, see FileRun
    through:HISTORY:N                           every line of that run was answered: paid or refused
    done:HISTORY:N              -> [pending]    every line of that run is paid, or reserved if the record says so
    ids:CONTENT:1, 2, 3 …       -> ID ID …      the ids that a file gives its payments, recorded before its run
    ids:CONTENT:ADOPTED:1, 2 …  -> ID ID …      the ids of a run that is adopted or listed, see FileRun
    like:DAY:PAYMENT            -> HISTORY      a payment by which an edited copy is recognised, see MinHashes
    file:PAYMENTS:same          -> CONTENT LINES JUMPS   the first file with exactly these payments, see OriginalFile
    ids:CONTENT:at:PAYMENTS:1 … -> N LINE …     the line numbers of that file's payments, if not 2, 3, 4 …
    file:HISTORY:N:dialects                     that run reads all CSV dialects; without this, it reads as 0.2.0 did
    file:HISTORY:N:sketch       -> SKETCH       the digest of the checksums of that run's payments, see Sketch
    ids:SKETCH:sketch:1, 2 …    -> BASE64       those checksums
    file:HISTORY:N:rows         -> ROWS         the digest of all rows of a file without ids, see copies.py
    file:HISTORY:N:copy:DAY                     a copy turned up on that day, so the run counts as recent again
    name:NAME:copy              -> HISTORY:N    the run that a file of this name was first found to copy, since 0.11.0
    file:HISTORY:N:replaced                     another file has taken over that run's unpaid lines, see overlap.py
    file:HISTORY:N:by:KEY       -> TAKEOVER     one such record for each file that did so, since 0.11.0
    file:KEY:successor          -> HISTORY N IS_COPY   the run that this file was about to begin, see takeovers.py
    like:DAY:TURN                               numbers the day's runs of files without ids, see overlap.py
    ids:DAYHASH:numbered:1, 2 … -> HISTORY:N    the day's runs of files whose ids are numbers, see `numbered_runs`
    name:RUN_NAME:key           -> KEY or ""    the --key with which a --run name was first used, see run_names.py
    ids:RUN_NAME:named:1, 2 …   -> HISTORY N SKETCH PIECES   the runs without a key under that name, since 0.12.0

A new kind of record must reuse one of these prefixes, since nodes protect only those (server/writes/account_scope.py).
A prefix protects an id only if at least 24 hexadecimal digits follow it.

The ledger accepts an id only once. So if two commands begin different versions at the same time, the second one fails
to write its record and notices the first.
"""

import re
import unicodedata
from array import array
from collections.abc import AsyncIterator, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from itertools import count, islice
from typing import Final, NamedTuple

from raftpay.client import AsyncClient
from raftpay.errors import BooksRestored, ClientError, ConfigError, OutcomeUnknown, Rejected
from raftpay.ledger import (
    REFERENCE_LENGTH_MAX,
    Account,
    AccountQuery,
    Transfer,
    TransferFlag,
    TransferQuery,
    TransferRecord,
    internal_accounts,
)
from raftpay.payment_files.fingerprints import FileFingerprint, OriginalFile, Sketch
from raftpay.payment_files.ids import digest
from raftpay.times import utc_text

# Each record is a transfer from the account FILES to the account RUNS.
FILES: Final = internal_accounts.FILES_ACCOUNT
RUNS: Final = internal_accounts.RUNS_ACCOUNT
CURRENCY: Final = internal_accounts.NO_CURRENCY
# The length limits of the --run name and the file name, which are stored together in one transfer's reference.
RUN_NAME_MAX: Final = 30
_FILE_NAME_MAX: Final = 40
# A --run name with one of these characters is stored with a hash. They are "/" and what Unicode 14 calls controls,
# format characters, separators other than the blank, surrogates and private use. They are spelt out because
# `str.isprintable` follows the Unicode version of each Python, and a name must be stored alike on every machine.
_NOT_STORED: Final = re.compile(
    r"[/\x00-\x1f\x7f-\xa0\xad\u0600-\u0605\u061c\u06dd\u070f\u0890\u0891\u08e2\u1680\u180e\u2000-\u200f\u2028-\u202f"
    r"\u205f-\u2064\u2066-\u206f\u3000\ud800-\uf8ff\ufeff\ufff9-\ufffb\U000110bd\U000110cd\U00013430-\U00013438"
    r"\U0001bca0-\U0001bca3\U0001d173-\U0001d17a\U000e0001\U000e0020-\U000e007f\U000f0000-\U0010ffff]"
)
# Matches the end of a name that `_hashed_name` has made.
_HAS_HASH: Final = re.compile("~[0-9a-f]{12}$").search
# One request looks up this many runs (records of paying a file), or this many records of a stored list.
_RUNS_PER_REQUEST: Final = 200
# One request looks up this many payments, or writes this many records.
ITEMS_PER_REQUEST: Final = 2000
HOUR_NS: Final = 3600 * 10**9
DAY_NS: Final = 24 * HOUR_NS
# Duplicates are sought in the files of this many days, today included. Under a week, so weekly wages count as new.
RECENT_DAYS: Final = 6
# A file with skipped or refused lines is recognised for this many days if it comes back corrected.
UNSETTLED_DAYS: Final = 90
# The text of a `through` record if lines were rejected, and of a `done` record if some payments are holds.
REFUSED: Final = "refused"
_PENDING: Final = "pending"
# The ends of the ids of two lists of runs: a day's runs whose ids are numbers, and the runs of a --run name.
_NUMBERED: Final = ":numbered"
NAMED: Final = ":named"
_RUN: Final = "run:"
# The ids of the records from which a FileRun is read. {} stands for HISTORY:N.
_RUN_RECORD_IDS: Final = ("run:{}", "through:{}", "done:{}", "file:{}:sketch", "file:{}:replaced")
# The advice for the user after the ledger has lost payments, which may already have been paid out by other systems.
DATA_LOSS_ADVICE: Final = (
    "Before you go on, ask the operator whether `raftpay reconcile` will bring lost payments back. One that is sent "
    "again is booked once, but do not pay out again what was already paid out"
)


@dataclass(frozen=True, slots=True)
class FileRun:
    """The ledger's record of paying one version of a file, called a run. Paying the same file again resumes its run."""

    # The digest of the file's first version, which identifies the file across all its versions.
    history: str
    # The run's position among the runs of this file, from 1.
    number: int
    # The digest of the file's bytes.
    content: str
    # The highest line number that a generated id of this run can have.
    lines: int
    # Whether the file has an id column, or is paid with --key.
    has_ids: bool
    # If the file corrects or extends an earlier version, the number of the first version's run. Otherwise `number`.
    base: int
    # The value of --run, or "".
    name: str = ""
    # The file's name without its folder. The ledger stores only its first _FILE_NAME_MAX characters.
    file: str = ""
    # The ledger times at which the run began, had every line answered, and had every line paid; 0 means not yet.
    begun_at: int = 0
    through_at: int = 0
    done_at: int = 0
    # Whether every line was answered, but some were refused or malformed and are still unpaid.
    has_refused: bool = False
    # Whether some of the payments are holds, which may have expired since the run was done.
    has_pending: bool = False
    # Set if the run continues a file that the first build began. That build derived the ids from a name, and this is
    # the name's hash.
    adopted: str = ""
    # Set if other files have paid some of the lines. It is the key of a list in the ledger that has each line's id.
    # Releases 0.2.0 and 0.3.0 read this field as an unknown value of `adopted`, and safely refuse the file.
    listed: str = ""
    # The digest under which the checksums of the run's payments are stored, or "" if there are none.
    sketch: str = ""
    # The ledger time at which another file took over paying this run's unpaid lines. 0 if none did, or all are paid.
    replaced_at: int = 0

    def is_named(self, name: str) -> bool:
        """Return whether the run has this --run name, in whichever form a release has stored either."""
        return name_key(self.name) == name_key(name)

    @property
    def family(self) -> tuple[str, int]:
        """A key that the runs of all versions of the same payments share: the history, and the first run's number."""
        return self.history, self.base

    @property
    def is_over(self) -> bool:
        """Whether the run is finished permanently: every line is paid, and none is a hold that could expire."""
        return self.done_at > 0 and not self.has_pending

    @property
    def prefix(self) -> str:
        """The prefix of the ids of this run's payments. A colon and the line number follow it."""
        return f"{self.history}:{self.number}"

    @property
    def since(self) -> int:
        """The ledger time before which a payment with one of this run's ids must have come from another file.

        It is 0 if the run continues an old release's work, because that release paid before the run was recorded.
        """
        return 0 if self.adopted else self.begun_at

    @property
    def ids_prefix(self) -> str:
        """The id prefix of the register records that list the ids of this run's payments."""
        return f"ids:{self.content}{self._ids_suffix}"

    @property
    def _ids_suffix(self) -> str:
        """The suffix that stores `listed` or else `adopted`, in the run's record and in the ids of its list of ids."""
        if self.listed:
            return f":+{self.listed}"
        return f":{self.adopted}" if self.adopted else ""

    @property
    def replaced_record_id(self) -> str:
        return f"file:{self.prefix}:replaced"

    @property
    def dialects_record_id(self) -> str:
        return f"file:{self.prefix}:dialects"

    @property
    def rows_record_id(self) -> str:
        return f"file:{self.prefix}:rows"

    @property
    def text(self) -> str:
        """The text of the record that begins the run, which `run_of` decodes."""
        ids = f"{self.has_ids:d}{self._ids_suffix}"
        return f"{self.content} {self.lines} {ids} {self.base} {self.name}/{self.file[:_FILE_NAME_MAX]}"


class RunHit(NamedTuple):
    """A record that a search has found, and the run to which it belongs."""

    history: str
    number: int
    record_id: str

    @property
    def prefix(self) -> str:
        return f"{self.history}:{self.number}"


def recorded_name(run_name: str) -> str:
    """Return the --run name as it is stored. A long or unprintable name, or one with "/", is cut and gets a hash."""
    if len(run_name) <= RUN_NAME_MAX and not _NOT_STORED.search(run_name):
        return run_name
    return _hashed_name(run_name)


def _hashed_name(run_name: str) -> str:
    # Scripts often use a folder's name, and macOS stores an accented letter in such a name as two characters.
    whole = unicodedata.normalize("NFC", run_name).encode(errors="backslashreplace").decode()
    suffix = f"~{digest(whole)[:12]}"
    return _NOT_STORED.sub("_", whole[: RUN_NAME_MAX - len(suffix)]) + suffix


def sketch_list_id(sketch_digest: str) -> str:
    """Return the id of the list of records that holds a sketch."""
    return f"ids:{sketch_digest}:sketch"


def sketch_piece_id(sketch_digest: str, number: int) -> str:
    """Return the id of one record of that list. The first has the number 1."""
    return f"{sketch_list_id(sketch_digest)}:{number}"


def name_key(stored: str) -> bytes:
    """Return the same value for each form in which a --run name may be stored.

    Releases up to 0.10.0 also hashed a name if their Python did not know one of its characters, and wrote "_" for that.
    So the value is always the hashed form, with "?" both for "_" and for every character outside ASCII.
    """
    hashed = stored if _HAS_HASH(stored) else _hashed_name(stored)
    return hashed.replace("_", "?").encode("ascii", errors="replace")


def moment(time_ns: int) -> str:
    """Format a ledger time, given in nanoseconds, as UTC to the second."""
    return f"{utc_text(time_ns)}Z"


def run_of(history: str, number: int, begun: TransferRecord, later: Sequence[TransferRecord | None] = ()) -> FileRun:
    """Decode a run from its start record `begun` and its `later` records, which are in the order of _RUN_RECORD_IDS."""
    through, done, sketch, replaced = later or (None, None, None, None)
    content, lines, ids, base, names = begun.reference.split(" ", 4)
    has_ids, _, key = ids.partition(":")
    adopted, _, listed = key.partition("+")
    name, _, file = names.partition("/")
    has_refused = through is not None and through.reference == REFUSED and done is None
    has_pending = done is not None and done.reference == _PENDING
    return FileRun(
        history=history,
        number=number,
        content=content,
        lines=int(lines),
        has_ids=has_ids == "1",
        base=int(base),
        name=name,
        file=file,
        begun_at=begun.timestamp,
        through_at=_time_of(through),
        done_at=_time_of(done),
        has_refused=has_refused,
        has_pending=has_pending,
        adopted=adopted,
        listed=listed,
        sketch=sketch.reference if sketch else "",
        replaced_at=0 if done else _time_of(replaced),
    )


def _time_of(record: TransferRecord | None) -> int:
    return record.timestamp if record else 0


def _line_ids(run: FileRun) -> Iterator[str]:
    """Yield the id that the run generates for each line number. Line 1 is the header."""
    return (f"{run.prefix}:{line}" for line in range(2, run.lines + 1))


def run_record_id_of(payment_id: str) -> str:
    """Return the id of the record of the run that generated `payment_id`. For any other id, it is meaningless."""
    return _RUN + payment_id.rpartition(":")[0]


def is_payment(record: TransferRecord | None) -> bool:
    """Return whether a lookup has found a real transfer, and not nothing or a record of the register."""
    return record is not None and record.debit_account != FILES


def is_run(record: TransferRecord) -> bool:
    """Return whether a transfer is the register's record that begins a run."""
    return record.id.startswith(_RUN) and record.debit_account == FILES


def is_list_entry(record: TransferRecord) -> bool:
    """Return whether a record is only an entry in the list of one day's or one --run name's runs.

    After a restore, another run may take the id of such an entry, so `reconcile` does not count that as a conflict.
    """
    return record.debit_account == FILES and record.id.rpartition(":")[0].endswith((_NUMBERED, NAMED))


def run_name(record: TransferRecord) -> str:
    """Return the "NAME/FILE" part of a run's register record: its --run name and its file name."""
    return record.reference.split(" ", 4)[-1]


def is_same_run(one: TransferRecord, other: TransferRecord) -> bool:
    """Return whether two run records with the same id describe the same payments. The file names may differ."""
    return one.reference.partition("/")[0] == other.reference.partition("/")[0]


def _packed(ids: Iterable[str]) -> Iterator[str]:
    """Join ids with spaces into as few strings as possible, each short enough for a transfer's reference."""
    text = ""
    for each in ids:
        if text and len(text) + 1 + len(each) > REFERENCE_LENGTH_MAX:
            yield text
            text = ""
        text += f" {each}" if text else each
    if text:
        yield text


def register_record(note_id: str, text: str = "", *, flags: int = 0) -> Transfer:
    """Return a record for the register: a transfer of amount 0 that carries `text` in its reference."""
    return Transfer(note_id, FILES, RUNS, 0, reference=text, flags=flags, currency=CURRENCY)


class FileRegister:
    """Reads and writes the ledger's records about one payment file.

    `name` is the file's name without the folder. `content` is the digest of its bytes and of any options that change
    how they are read. If there are such options, `bytes_digest` is the digest of the bytes alone. Methods raise
    OutcomeUnknown if no majority answers, and ConfigError if the cluster refuses a request.
    """

    def __init__(self, client: AsyncClient, *, content: str, name: str, bytes_digest: str = "") -> None:
        self._client = client
        # The file is looked up by its digests and by its name. The name is normalised, since macOS splits up accents.
        files = dict.fromkeys(["file:" + content, "file:" + (bytes_digest or content)])
        name_pointer = "name:" + digest(unicodedata.normalize("NFC", name))
        # A *pointer* is the id of a record whose text is the file's HISTORY. The first one that exists counts.
        self._pointers = [*files, name_pointer]
        self._copy_record_id = f"{name_pointer}:copy"
        # The record ids that were not found when this file was looked up. `begin` creates them for later lookups.
        self._missing: dict[str, None] = {}
        # The ledger's time, or 0 until `_open_accounts` has fetched it.
        self._now_ns = 0
        # The day on which the register's accounts were opened, which `_open_accounts` fetches too.
        self._first_day = 0

    @property
    def today(self) -> int:
        """The current day by the ledger's clock, in days since 1970. Call `runs_like` first, which fetches the time."""
        return self._now_ns // DAY_NS

    @property
    def now_ns(self) -> int:
        """The ledger's time. Call `runs_like` first, which fetches it."""
        return self._now_ns

    async def runs(self) -> list[FileRun]:
        """Return the runs of this file, oldest first. The list is empty if neither its bytes nor its name are known."""
        self._missing.clear()
        return await self._runs_at(self._pointers, self._pointers)

    async def runs_like(self, marks: Iterable[str]) -> list[FileRun]:
        """Return the runs of a recent file that has a payment with one of the hashes `marks`, or an empty list.

        The marks that have no record for today are remembered, so that `begin` records them for this file.
        """
        await self._open_accounts()
        today = self.today
        pointers = [f"like:{today - days_ago}:{mark}" for days_ago in range(RECENT_DAYS) for mark in marks]
        todays_pointers = [pointer for pointer in pointers if pointer.startswith(f"like:{today}:")]
        return await self._runs_at(pointers, todays_pointers)

    async def fetch_recent_cutoff_ns(self) -> int:
        """Return the ledger time RECENT_DAYS days ago. Anything later counts as recent."""
        await self._open_accounts()
        return self._now_ns - RECENT_DAYS * DAY_NS

    def is_under_way(self, run: FileRun) -> bool:
        """Return whether somebody may still be working on the run, in which case its payments must not start anew.

        A run with unanswered or refused lines is under way for half a day. A run with a --run name is under way for at
        least an hour, to stop a script that retries under a new name each time from paying twice.
        """
        age_ns = self._now_ns - run.begun_at
        is_missing_some = not run.through_at or run.has_refused
        if is_missing_some and age_ns < DAY_NS // 2:
            return True
        return run.name != "" and age_ns < HOUR_NS

    async def _runs_at(self, pointers: Sequence[str], to_create: Sequence[str]) -> list[FileRun]:
        """Return a file's runs, finding the file by the first of the record ids `pointers` that exists in the ledger.

        `to_create` is a subset of `pointers`. Its missing records are remembered, so that `begin` creates them.
        """
        records = dict(zip(pointers, await self.lookup(pointers), strict=True))
        self._missing |= dict.fromkeys(pointer for pointer in to_create if records[pointer] is None)
        history = next((record.reference for record in records.values() if record is not None), "")
        return await self.runs_of(history) if history else []

    async def runs_of(self, history: str) -> list[FileRun]:
        """Return all runs of a history with their progress, oldest first."""
        runs = list[FileRun]()
        while True:
            # The first request asks for only a few runs, because most files have just one.
            numbers = range(len(runs) + 1, len(runs) + 1 + (_RUNS_PER_REQUEST if runs else 8))
            records = await self.lookup(
                [id_form.format(f"{history}:{number}") for number in numbers for id_form in _RUN_RECORD_IDS]
            )
            for place, number in enumerate(numbers):
                begun, *later = records[place * len(_RUN_RECORD_IDS) : (place + 1) * len(_RUN_RECORD_IDS)]
                if begun is None:
                    return runs
                runs.append(run_of(history, number, begun, later))

    async def begin(self, run: FileRun, notes: Sequence[tuple[str, str]] = ()) -> FileRun | None:
        """Record that the run begins, atomically with the (id, text) records `notes`.

        Return the run with its start time, or None if another command recorded a different run first. Two commands that
        begin the same file with the same options both succeed, and share one run.
        """
        await self._open_accounts()
        # The records are linked, so none is written if another command has created one of them since our lookup.
        # Whether the run was recorded is then learnt by reading it back.
        chain = [register_record(pointer, run.history, flags=TransferFlag.LINKED) for pointer in self._missing]
        chain += [register_record(note_id, text, flags=TransferFlag.LINKED) for note_id, text in notes]
        await self._write([*chain, register_record(f"run:{run.history}:{run.number}", run.text)])
        runs = await self.runs_of(run.history)
        recorded = runs[run.number - 1] if len(runs) >= run.number else None
        return recorded if recorded is not None and recorded.text == run.text else None

    async def record_ids(self, run: FileRun, ids: Iterable[str]) -> None:
        """Record the ids of the run's payments, so that a later version of the file can be compared with them."""
        await self._record_list(run.ids_prefix, ids)

    async def record_paid(self, run: FileRun, paid: Mapping[str, str]) -> FileRun:
        """Record which lines of the run other files have paid, and return the run with `listed` set.

        `paid` maps a line's own id to the id of the payment that covers it.
        """
        run = replace(run, listed=digest(" ".join(map(" ".join, paid.items())))[:12])
        await self.record_ids(run, (paid.get(each, each) for each in _line_ids(run)))
        return run

    async def paid(self, run: FileRun) -> dict[str, str]:
        """Read back what `record_paid` stored: a map from a line's id to the id with which another file has paid it."""
        paid = dict[str, str]()
        own_ids = _line_ids(run)
        async for listed_ids in self._read_list(run.ids_prefix):
            paid |= {
                own_id: listed_id for listed_id, own_id in zip(listed_ids, own_ids, strict=False) if listed_id != own_id
            }
        # The list has an id for every line, so a shorter list has lost records.
        if next(own_ids, None):
            raise ConfigError(
                f"nothing was sent: the ledger has lost which lines of {run.file} other files paid. {DATA_LOSS_ADVICE}"
            )
        return paid

    async def record_sketch(self, run: FileRun, sketch: Sketch) -> tuple[str, str]:
        """Store the checksums of the run's payments. Return the (id, text) record that links them to the run."""
        text = sketch.encode()
        step = REFERENCE_LENGTH_MAX
        sketch_digest = digest(text)
        await self._record_list(
            sketch_list_id(sketch_digest), (text[start : start + step] for start in range(0, len(text), step))
        )
        return f"file:{run.prefix}:sketch", sketch_digest

    async def sketch(self, run: FileRun) -> Sketch | None:
        """Return the run's sketch, or None if it has none or some of the sketch's records are missing."""
        if not run.sketch:
            return None
        text = "".join(["".join(pieces) async for pieces in self._read_list(sketch_list_id(run.sketch))])
        return Sketch.decode(text) if digest(text) == run.sketch else None

    async def record(self, notes: Iterable[tuple[str, str]]) -> None:
        """Write (id, text) pairs to the register, in as many requests as needed."""
        records = (register_record(note_id, text) for note_id, text in notes)
        while batch := list(islice(records, ITEMS_PER_REQUEST)):
            await self._write(batch)

    async def original(self, payments: FileFingerprint) -> OriginalFile | None:
        """Return the first file that contained exactly these payments, or None if there was none."""
        (record,) = await self.lookup([f"file:{payments.digest}:same"])
        if record is None:
            return None
        content, lines, has_jumps = record.reference.split(" ")
        jumps = array("Q")
        if has_jumps == "1":
            async for items in self._read_list(f"ids:{content}:at:{payments.digest[:12]}"):
                jumps.extend(map(int, items))
        return OriginalFile(content, int(lines), jumps)

    async def record_original(self, run: FileRun, payments: FileFingerprint) -> tuple[str, str]:
        """Return the (id, text) record that marks the run's file as the first one with exactly these payments."""
        # A copy needs this file's line numbers to generate the same ids. *Jumps* are the gaps in those numbers.
        has_jumps = any(payments.jumps) and not run.has_ids
        if has_jumps:
            await self._record_list(f"ids:{run.content}:at:{payments.digest[:12]}", map(str, payments.jumps))
        return f"file:{payments.digest}:same", f"{run.content} {run.lines} {has_jumps:d}"

    async def has_all_history(self) -> bool:
        """Return whether the node has all of the ledger's old transfers, and so can search by reference at once.

        A node that is still fetching them, as after a lazy restore, makes such a search wait.
        """
        with before_payments():
            return (await self._client.status()).history is None

    async def has_left_out_only_totals(self, run: FileRun) -> bool:
        """Return whether the run is known to have left out no row of its file except totals.

        Since 0.10.0, a row that may be either a total or a payment counts as malformed, and keeps the run from being
        done. So it is enough that the run is done and has a `rows` record, which earlier releases did not write.
        """
        return None not in await self.lookup([run.rows_record_id, f"done:{run.prefix}"])

    async def runs_with_sketch(self, digests: Sequence[str]) -> list[FileRun]:
        """Return the latest runs whose sketch has one of these digests. Only each run's start record is read."""
        stored = await self.lookup([sketch_piece_id(name, 1) for name in digests])
        runs = list[FileRun]()
        # A run begins after its sketch is stored, so the search needs no older history.
        stored_at = {name: piece.timestamp for name, piece in zip(digests, stored, strict=True) if piece}
        for name, since in stored_at.items():
            runs += await self.runs_with_note("sketch", name, time_from=since)
        return runs

    async def runs_with_note(self, kind: str, text: str, *, time_from: int = 0) -> list[FileRun]:
        """Return the latest runs whose record file:HISTORY:N:KIND has this text, newest first.

        Only each run's start record is read, so the runs lack their sketch and the times at which they ended.
        """
        hits = await self.search(f"file:{{}}:{kind}", text, time_from=time_from, count_max=_RUNS_PER_REQUEST)
        begun = await self.lookup([f"run:{hit.prefix}" for hit in hits])
        return [run_of(hit.history, hit.number, record) for hit, record in zip(hits, begun, strict=True) if record]

    async def search(self, pattern: str, text: str, *, time_from: int, count_max: int | None = None) -> list[RunHit]:
        """Return the records with this text whose id matches `pattern`, newest first.

        In the regular expression `pattern`, {} stands for HISTORY:N. The ledger indexes references.
        """
        query = TransferQuery(reference=text, time_from=time_from, limit=_RUNS_PER_REQUEST, newest_first=True)
        hits = list[RunHit]()
        with before_payments():
            async for record in self._client.iter_transfers(query):
                match = re.fullmatch(pattern.format("([0-9a-f]+):([0-9]+)"), record.id)
                if match and record.debit_account == FILES:
                    hits.append(RunHit(match[1], int(match[2]), record.id))
                if len(hits) == count_max:
                    break
        return hits

    async def first_run_after(self, time_ns: int, *, within_ns: int) -> list[FileRun]:
        """Return the first run that began in this stretch of time and its file's later versions, or an empty list."""
        query = AccountQuery(FILES, time_from=time_ns, time_to=time_ns + within_ns)
        with before_payments():
            async for record in self._client.iter_account_transfers(query):
                if is_run(record):
                    history, number = record.id.removeprefix(_RUN).split(":")
                    return await self.versions_from(history, int(number))
        return []

    async def runs_with_marks(self, marks: Iterable[str]) -> list[FileRun]:
        """Return the runs of the files of any age that have a payment with one of these hashes, without a search."""
        await self._open_accounts()
        # Records that `reconcile` has brought back may name earlier days than that of the accounts' opening.
        days = range(self._first_day - UNSETTLED_DAYS, self.today + 1)
        pointers = [f"like:{day}:{mark}" for day in days for mark in marks]
        histories = {record.reference for record in await self.lookup(pointers) if record}
        return [run for history in sorted(histories) for run in await self.runs_of(history)]

    async def versions_from(self, history: str, number: int) -> list[FileRun]:
        """Return the run with this number and the later runs of the same file, or none if that run has not begun."""
        runs = (await self.runs_of(history))[number - 1 :]
        return [run for run in runs if run.base == runs[0].base]

    async def numbered_runs(self) -> tuple[list[FileRun], list[str]]:
        """Return the unfinished runs of today and yesterday whose ids are numbers, and the ids of the next entries.

        intake.py compares a file with these runs, to notice ids that have lost their leading zeros (007 has become 7).
        Each day has a list of such runs, and a run writes the next entries atomically with its start. So if another one
        begins after this call, it takes one of those ids, and the caller's `begin` fails. A run enters yesterday's list
        as well as today's, in case the other command started before midnight.
        """
        await self._open_accounts()
        run_prefixes = list[str]()
        next_ids = []
        for day in (self.today - 1, self.today):
            prefix = f"ids:{digest(str(day))}{_NUMBERED}"
            entries = [entry async for items in self._read_list(prefix) for entry in items]
            next_ids.append(f"{prefix}:{len(entries) + 1}")
            run_prefixes += entries
        through = await self.lookup([f"through:{prefix}" for prefix in run_prefixes])
        unfinished = {prefix for prefix, record in zip(run_prefixes, through, strict=True) if record is None}
        histories = sorted({prefix.partition(":")[0] for prefix in unfinished})
        runs = [run for history in histories for run in await self.runs_of(history)]
        return [run for run in runs if run.prefix in unfinished], next_ids

    async def record_copy(self, run: FileRun) -> None:
        """Record that this file is a copy of the run's file.

        The run then counts as recent again, and a later file with this file's name is compared with it even if it was
        edited.
        """
        await self._open_accounts()
        await self.record([(f"file:{run.prefix}:copy:{self.today}", ""), (self._copy_record_id, run.prefix)])

    async def runs_copied_by_name(self) -> list[FileRun]:
        """Return the run that a file of this name was found to copy, or an empty list."""
        (record,) = await self.lookup([self._copy_record_id])
        if record is None:
            return []
        history, number = record.reference.split(":")
        return (await self.versions_from(history, int(number)))[:1]

    async def reads_dialects(self, run: FileRun) -> bool:
        """Return whether the run uses the current CSV parser. Files begun by releases up to 0.2.0 keep the old one."""
        return (await self.lookup([run.dialects_record_id]))[0] is not None

    async def _record_list(self, prefix: str, items: Iterable[str]) -> None:
        """Store items without spaces in the records PREFIX:1, PREFIX:2 and so on."""
        await self._open_accounts()
        await self.record((f"{prefix}:{number}", text) for number, text in enumerate(_packed(items), 1))

    async def ids(self, run: FileRun) -> AsyncIterator[list[str]]:
        """Yield the ids of the run's payments in batches, in the order of the file."""
        # Ids that come from line numbers alone are not stored.
        if not (run.has_ids or run.adopted or run.listed):
            computed = _line_ids(run)
            while batch := list(islice(computed, ITEMS_PER_REQUEST)):
                yield batch
            return
        async for batch in self._read_list(run.ids_prefix):
            yield batch

    async def _read_list(self, prefix: str) -> AsyncIterator[list[str]]:
        """Yield, in batches, the items that `_record_list` has stored under this prefix."""
        for first in count(1, _RUNS_PER_REQUEST):
            records = await self.lookup([f"{prefix}:{number}" for number in range(first, first + _RUNS_PER_REQUEST)])
            items = (item for record in filter(None, records) for item in record.reference.split(" "))
            while batch := list(islice(items, ITEMS_PER_REQUEST)):
                yield batch
            if records[-1] is None:
                return

    async def resume(self, run: FileRun) -> None:
        """Record the file's current name and digest if they are new, so that both lead to this run from now on."""
        if self._missing:
            await self._write([register_record(pointer, run.history) for pointer in self._missing])

    async def finish(self, run: FileRun, *, has_refused: bool, has_pending: bool) -> None:
        """Record that every line of the run was answered and, unless `has_refused`, that the file is fully paid.

        Raises ClientError, for instance if the ledger was restored meanwhile and may have lost some of the payments.
        """
        notes = [register_record(f"through:{run.history}:{run.number}", REFUSED if has_refused else "")]
        if not has_refused:
            notes.append(register_record(f"done:{run.history}:{run.number}", _PENDING if has_pending else ""))
        await self._client.create_transfers(notes)

    async def _open_accounts(self) -> None:
        """Create the two accounts between which the records are booked, check that they are open, and fetch the time.

        Without them the ledger would refuse a record, and a refused id can never be used again.
        """
        with before_payments():
            outcomes = await self._client.create_accounts([Account(FILES, CURRENCY), Account(RUNS, CURRENCY)])
            accounts = await self._client.lookup_accounts([FILES, RUNS])
        for account in accounts:
            if account is None or (account.status, account.currency) != ("open", CURRENCY):
                raise ConfigError(
                    f"no payment was sent: `pay` records the files that it starts in the accounts {FILES} and {RUNS}, "
                    f"and one of them is not an open account in {CURRENCY}"
                )
            self._first_day = account.created_at // DAY_NS
        # If the account exists already, its outcome has the time of this request, and not that of the opening.
        self._now_ns = outcomes[0].timestamp

    async def lookup(self, ids: Sequence[str]) -> list[TransferRecord | None]:
        """Return the register's record with each id, or None."""
        records = list[TransferRecord | None]()
        with before_payments():
            for first in range(0, len(ids), ITEMS_PER_REQUEST):
                records += await self._client.lookup_transfers(ids[first : first + ITEMS_PER_REQUEST])
        # Ignore transfers that are not register records, since an ordinary payment may happen to have such an id.
        return [None if is_payment(record) else record for record in records]

    async def _write(self, notes: Sequence[Transfer]) -> None:
        with before_payments():
            await self._client.create_transfers(notes)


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
        if is_restored(error):
            raise data_loss_error(error.args[0]) from error
        if isinstance(error, Rejected):
            raise ConfigError(f"nothing was sent now: the cluster refused {error}") from error
        raise OutcomeUnknown(
            f"this run sent nothing, and could not find out whether the file was paid before: {error}. "
            "Run the same command again"
        ) from error
