"""Which file was paid when: recorded in the ledger itself, before the first payment.

Whoever runs a file, on any machine, asks here what it is: new, started, paid, or another version of a paid one. The
records live and die with the payments: a restored ledger has forgotten both, a test cluster knows neither.

A record is a transfer of amount 0 between two accounts reserved for this; `raftpay history raftpay:files` lists them.
The runs of one file are its history, named by the digest of its first version:

    file:CONTENT, name:NAME     -> HISTORY       which history a file belongs to, by its bytes or else by its name
    run:HISTORY:1, 2, 3 …       -> CONTENT LINES HAS_IDS[:ADOPTED or :+LISTED] BASE NAME/FILE, see Run
    through:HISTORY:N                            every line of that run was answered: paid or refused
    done:HISTORY:N               -> [pending]    every line of it is paid, or reserved if it says so
    ids:CONTENT:1, 2, 3 …       -> ID ID …       the ids that a file gives its payments, recorded before its run
    ids:CONTENT:ADOPTED:1, 2 …   -> ID ID …       the same for a run that was adopted (older_releases.py) or is listed
    like:DAY:PAYMENT             -> HISTORY      a payment by which an altered copy is recognised, see Marks
    file:PAYMENTS:same           -> CONTENT LINES JUMPS   the first file with exactly these payments, see fingerprints.py
    ids:CONTENT:at:PAYMENTS:1 …  -> N LINE …     on which lines it has them, if not on 2, 3, 4 …
    file:HISTORY:N:dialects                      that run reads all dialects; without this, it reads as 0.2.0 did
    file:HISTORY:N:sketch        -> SKETCH       the digest of that run's sketch, see fingerprints.py
    ids:SKETCH:sketch:1, 2 …     -> BASE64       the sketch itself
    file:HISTORY:N:replaced                      another file has taken over lines that it had not paid, see overlap.py
    like:DAY:TURN                                one for each run without ids, see overlap.py

Nodes keep limited tokens from taking ids with these beginnings (server/account_scope.py), so new records reuse them.

A ledger accepts an id only once, so if two commands start different versions at the same time, one comes second and
notices.
"""

import unicodedata
from array import array
from collections.abc import AsyncIterator, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from itertools import count, islice
from typing import Final

from raftpay.client import AsyncClient
from raftpay.errors import BooksRestored, ClientError, ConfigError, OutcomeUnknown, Rejected
from raftpay.ledger import REFERENCE_LENGTH_MAX, Account, Transfer, TransferFlag, TransferRecord, internal_accounts
from raftpay.payments.fingerprints import FileFingerprint, OriginalFile, Sketch
from raftpay.payments.ids import digest
from raftpay.times import utc_text

FILES: Final = internal_accounts.FILES_ACCOUNT
RUNS: Final = internal_accounts.RUNS_ACCOUNT
CURRENCY: Final = internal_accounts.NO_CURRENCY
# Both must fit into a reference, together with the rest.
RUN_NAME_MAX: Final = 30
_FILE_NAME_MAX: Final = 40
# Runs of one history per request.
_RUNS_PER_REQUEST: Final = 200
# Payments looked up, or records written, per request.
ITEMS_PER_REQUEST: Final = 2000
DAY_NS: Final = 24 * 3600 * 10**9
# A file is compared with those of today and the days before. Next week's wages are new payments.
RECENT_DAYS: Final = 6
_REFUSED: Final = "refused"
_PENDING: Final = "pending"
_RUN: Final = "run:"
_RUN_RECORD_IDS: Final = ("run:{}", "through:{}", "done:{}", "file:{}:sketch", "file:{}:replaced")
# The ledger cannot know what was done elsewhere on the strength of a payment that it has lost.
DATA_LOSS_ADVICE: Final = (
    "Before you go on, ask the operator whether `raftpay reconcile` will bring lost payments back. One that is sent "
    "again is booked once, but do not pay out again what was already paid out"
)


@dataclass(frozen=True, slots=True)
class FileRun:
    """One reading of a file. number: its place in the history, from 1. content: the digest of its bytes.

    lines: how many the file has. has_ids: it gives its payments their ids.
    base: its own number; or that of the run whose file this one corrects or extends, so that only the rest is paid.
    name: the value of --run, or "". file: the name of the file.
    begun_at, through_at, done_at: ledger time, 0 for not yet. has_refused: some of its payments were refused.
    has_pending: some of them are reservations, which may have expired since it was done.
    adopted: if it continues the work of release a4edf80, the key of the name that its ids are derived from; else "".
    listed: if other files have paid some of its lines, the key of the list of each line's id; else "". 0.2.0 and
        0.3.0 take it for an adoption under a name that they do not have, and send nothing.
    sketch: the digest of its sketch, or "". replaced_at: when another file took over from it, unless it is done.
    """

    history: str
    number: int
    content: str
    lines: int
    has_ids: bool
    base: int
    name: str = ""
    file: str = ""
    begun_at: int = 0
    through_at: int = 0
    done_at: int = 0
    has_refused: bool = False
    has_pending: bool = False
    adopted: str = ""
    listed: str = ""
    sketch: str = ""
    replaced_at: int = 0

    def is_named(self, name: str) -> bool:
        """Scripts take a name from a folder's, and a Mac writes letters and accents apart there."""
        return unicodedata.normalize("NFC", self.name) == unicodedata.normalize("NFC", name)

    @property
    def family(self) -> tuple[str, int]:
        """What it shares with the other versions of its file."""
        return self.history, self.base

    @property
    def is_over(self) -> bool:
        """Whether there will never be anything left to do for it."""
        return self.done_at > 0 and not self.has_pending

    @property
    def prefix(self) -> str:
        """The start of the ids of its payments; the line number follows."""
        return f"{self.history}:{self.number}"

    @property
    def since(self) -> int:
        """Ledger time before which no payment belongs to it, whatever its id."""
        return 0 if self.adopted else self.begun_at

    @property
    def ids_prefix(self) -> str:
        """The start of the ids of the records that list its payments."""
        return f"ids:{self.content}{self._key}"

    @property
    def _key(self) -> str:
        return f":+{self.listed}" if self.listed else self.adopted and f":{self.adopted}"

    @property
    def replaced_record_id(self) -> str:
        return f"file:{self.prefix}:replaced"

    @property
    def dialects_record_id(self) -> str:
        return f"file:{self.prefix}:dialects"

    @property
    def text(self) -> str:
        """The run as recorded in the register."""
        ids = f"{self.has_ids:d}{self._key}"
        return f"{self.content} {self.lines} {ids} {self.base} {self.name}/{self.file[:_FILE_NAME_MAX]}"


def recorded_name(run_name: str) -> str:
    """The value of --run in a form that fits into a record."""
    if len(run_name) <= RUN_NAME_MAX and run_name.isprintable() and "/" not in run_name:
        return run_name
    whole = unicodedata.normalize("NFC", run_name).encode(errors="backslashreplace").decode()
    start = "".join(each if each.isprintable() and each != "/" else "_" for each in whole[: RUN_NAME_MAX - 13])
    return f"{start}~{digest(whole)[:12]}"


def moment(time_ns: int) -> str:
    """Ledger time as UTC, to the second."""
    return f"{utc_text(time_ns)}Z"


def run_of(history: str, number: int, begun: TransferRecord, later: Sequence[TransferRecord | None] = ()) -> FileRun:
    """later: its other records, as in _RUN_RECORD_IDS."""
    through, done, sketch, replaced = later or (None, None, None, None)
    content, lines, ids, base, names = begun.reference.split(" ", 4)
    has_ids, _, key = ids.partition(":")
    adopted, _, listed = key.partition("+")
    name, _, file = names.partition("/")
    return FileRun(
        history,
        number,
        content,
        int(lines),
        has_ids == "1",
        int(base),
        name,
        file,
        begun_at=begun.timestamp,
        through_at=through.timestamp if through else 0,
        done_at=done.timestamp if done else 0,
        has_refused=through is not None and through.reference == _REFUSED and done is None,
        has_pending=done is not None and done.reference == _PENDING,
        adopted=adopted,
        listed=listed,
        sketch=sketch.reference if sketch else "",
        replaced_at=replaced.timestamp if replaced and not done else 0,
    )


def _line_ids(run: FileRun) -> Iterator[str]:
    return (f"{run.prefix}:{line}" for line in range(2, run.lines + 1))


def run_record(payment_id: str) -> str:
    """The id of the record of the run that gave a payment its id, if one did."""
    return _RUN + payment_id.rpartition(":")[0]


def is_run(record: TransferRecord) -> bool:
    return record.id.startswith(_RUN) and record.debit_account == FILES


def run_name(record: TransferRecord) -> str:
    """NAME/FILE, as in `FileRun.text`."""
    return record.reference.split(" ", 4)[-1]


def is_same_run(one: TransferRecord, other: TransferRecord) -> bool:
    """Whether two records under one id are about the same payments. The name of the file may differ."""
    return one.reference.partition("/")[0] == other.reference.partition("/")[0]


def _packed(ids: Iterable[str]) -> Iterator[str]:
    """Packs as many ids as fit into each reference."""
    text = ""
    for each in ids:
        if text and len(text) + 1 + len(each) > REFERENCE_LENGTH_MAX:
            yield text
            text = ""
        text += f" {each}" if text else each
    if text:
        yield text


def register_record(note_id: str, text: str = "", *, flags: int = 0) -> Transfer:
    """An entry of the register: a transfer that moves nothing."""
    return Transfer(note_id, FILES, RUNS, 0, reference=text, flags=flags, currency=CURRENCY)


class FileRegister:
    """The records about one file. Raises OutcomeUnknown if no majority answers, ConfigError if requests are refused.

    content: the digest of its bytes. name: the file's, without its folder.
    as_bytes: that digest alone, if options that change what the bytes mean are a part of `content`.
    """

    def __init__(self, client: AsyncClient, *, content: str, name: str, as_bytes: str = "") -> None:
        self._client = client
        # A Mac writes an umlaut as two characters.
        files = dict.fromkeys(["file:" + content, "file:" + (as_bytes or content)])
        self._pointers = [*files, "name:" + digest(unicodedata.normalize("NFC", name))]
        # Pointers that did not exist when they were looked up; the run that begins creates them for its history.
        self._missing: dict[str, None] = {}
        # Ledger time, once requested.
        self._now_ns = 0

    @property
    def today(self) -> int:
        """By ledger time, in days since 1970. Known after `runs_like`."""
        return self._now_ns // DAY_NS

    async def runs(self) -> list[FileRun]:
        """The history that the file belongs to, oldest first; empty if neither its bytes nor its name are known."""
        self._missing.clear()
        return await self._runs_at(self._pointers, self._pointers)

    async def runs_like(self, marks: Iterable[str]) -> list[FileRun]:
        """The history of a file of the last days with some of the same payments; empty if there is none."""
        await self._open_accounts()
        today = self.today
        pointers = [f"like:{today - ago}:{mark}" for ago in range(RECENT_DAYS) for mark in marks]
        own = [pointer for pointer in pointers if pointer.startswith(f"like:{today}:")]
        return await self._runs_at(pointers, own)

    async def is_recent(self, time_ns: int) -> bool:
        """Whether payments of that time are so recent that the same ones are hardly new payments."""
        await self._open_accounts()
        return self._now_ns - time_ns < RECENT_DAYS * DAY_NS

    def is_under_way(self, run: FileRun) -> bool:
        """Whether somebody may still be working on the run, so that new payments beside it would be a mistake.

        That is so if it is not through, or if payments were refused and may be retried. It is also so if it has a name
        and is recent: a script with a new name for each attempt would pay again what the first has paid.
        """
        age_ns = self._now_ns - run.begun_at
        is_missing_some = not run.through_at or run.has_refused
        return (is_missing_some and age_ns < DAY_NS // 2) or (run.name != "" and age_ns < DAY_NS // 24)

    async def _runs_at(self, pointers: Sequence[str], own: Sequence[str]) -> list[FileRun]:
        """The runs of the first history that a pointer leads to. own: the pointers that this file should have."""
        found = dict(zip(pointers, await self._look(pointers), strict=True))
        self._missing |= dict.fromkeys(pointer for pointer in own if found[pointer] is None)
        history = next((record.reference for record in found.values() if record is not None), "")
        return await self.runs_of(history) if history else []

    async def runs_of(self, history: str) -> list[FileRun]:
        runs = list[FileRun]()
        while True:
            # Most histories have one run.
            numbers = range(len(runs) + 1, len(runs) + 1 + (_RUNS_PER_REQUEST if runs else 8))
            found = await self._look(
                [each.format(f"{history}:{number}") for number in numbers for each in _RUN_RECORD_IDS]
            )
            for place, number in enumerate(numbers):
                begun, *later = found[place * len(_RUN_RECORD_IDS) : (place + 1) * len(_RUN_RECORD_IDS)]
                if begun is None:
                    return runs
                runs.append(run_of(history, number, begun, later))

    async def begin(self, run: FileRun, notes: Sequence[tuple[str, str]] = ()) -> FileRun | None:
        """Record that the run begins. Returns it with its time, or None if another command was first.

        Two commands that start the same file in the same way are one run. notes: ids and texts to record with it.
        """
        await self._open_accounts()
        # A chain, all or nothing: if a pointer exists by now, the run was chosen without knowing it. The results do not
        # matter; what counts is what is recorded afterwards.
        chain = [register_record(pointer, run.history, flags=TransferFlag.LINKED) for pointer in self._missing]
        chain += [register_record(note_id, text, flags=TransferFlag.LINKED) for note_id, text in notes]
        await self._write([*chain, register_record(f"run:{run.history}:{run.number}", run.text)])
        runs = await self.runs_of(run.history)
        found = runs[run.number - 1] if len(runs) >= run.number else None
        return found if found is not None and found.text == run.text else None

    async def record_ids(self, run: FileRun, ids: Iterable[str]) -> None:
        """Record the ids that a file gives its payments, to compare a later version with them."""
        await self._note_list(run.ids_prefix, ids)

    async def record_paid(self, run: FileRun, paid: Mapping[str, str]) -> FileRun:
        """Prepare a run some of whose lines other files have paid. paid: a line's id -> that of its payment."""
        run = replace(run, listed=digest(" ".join(map(" ".join, paid.items())))[:12])
        await self.record_ids(run, (paid.get(each, each) for each in _line_ids(run)))
        return run

    async def paid(self, run: FileRun) -> dict[str, str]:
        """What `record_paid` was given."""
        paid, own = dict[str, str](), _line_ids(run)
        async for some in self._list(run.ids_prefix):
            paid |= {its: listed for listed, its in zip(some, own, strict=False) if listed != its}
        if next(own, None):
            raise ConfigError(
                f"nothing was sent: the ledger has lost which lines of {run.file} other files paid. {DATA_LOSS_ADVICE}"
            )
        return paid

    async def record_sketch(self, run: FileRun, sketch: Sketch) -> tuple[str, str]:
        """Record the sketch. Returns the note that makes it the run's."""
        text, step = sketch.encode(), REFERENCE_LENGTH_MAX
        name = digest(text)
        await self._note_list(f"ids:{name}:sketch", (text[at : at + step] for at in range(0, len(text), step)))
        return f"file:{run.prefix}:sketch", name

    async def sketch(self, run: FileRun) -> Sketch | None:
        text = "".join(["".join(some) async for some in self._list(f"ids:{run.sketch}:sketch")]) if run.sketch else ""
        return Sketch.decode(text) if digest(text) == run.sketch else None

    async def record(self, notes: Iterable[tuple[str, str]]) -> None:
        """notes: ids and texts."""
        left = (register_record(note_id, text) for note_id, text in notes)
        while some := list(islice(left, ITEMS_PER_REQUEST)):
            await self._write(some)

    async def original(self, payments: FileFingerprint) -> OriginalFile | None:
        """The first file that had these payments."""
        (found,) = await self._look([f"file:{payments.digest}:same"])
        if found is None:
            return None
        content, lines, has_jumps = found.reference.split(" ")
        jumps = array("Q")
        if has_jumps == "1":
            async for some in self._list(f"ids:{content}:at:{payments.digest[:12]}"):
                jumps.extend(map(int, some))
        return OriginalFile(content, int(lines), jumps)

    async def record_original(self, run: FileRun, payments: FileFingerprint) -> tuple[str, str]:
        """Prepare the run's file to be the first with these payments. Returns a note for `begin`."""
        has_jumps = any(payments.jumps) and not run.has_ids
        if has_jumps:
            await self._note_list(f"ids:{run.content}:at:{payments.digest[:12]}", map(str, payments.jumps))
        return f"file:{payments.digest}:same", f"{run.content} {run.lines} {has_jumps:d}"

    async def reads_dialects(self, run: FileRun) -> bool:
        """False for a run that an earlier release began, and for those that continue it."""
        return (await self._look([run.dialects_record_id]))[0] is not None

    async def _note_list(self, prefix: str, items: Iterable[str]) -> None:
        await self._open_accounts()
        await self.record((f"{prefix}:{number}", text) for number, text in enumerate(_packed(items), 1))

    async def ids(self, run: FileRun) -> AsyncIterator[list[str]]:
        """The ids of the run's payments, in the order of the file, some at a time."""
        if not (run.has_ids or run.adopted or run.listed):
            computed = _line_ids(run)
            while some := list(islice(computed, ITEMS_PER_REQUEST)):
                yield some
            return
        async for some in self._list(run.ids_prefix):
            yield some

    async def _list(self, prefix: str) -> AsyncIterator[list[str]]:
        for first in count(1, _RUNS_PER_REQUEST):
            found = await self._look([f"{prefix}:{number}" for number in range(first, first + _RUNS_PER_REQUEST)])
            given = (each for record in found if record is not None for each in record.reference.split(" "))
            while some := list(islice(given, ITEMS_PER_REQUEST)):
                yield some
            if found[-1] is None:
                return

    async def resume(self, run: FileRun) -> None:
        """Record the other name under which the file is known."""
        if self._missing:
            await self._write([register_record(pointer, run.history) for pointer in self._missing])

    async def finish(self, run: FileRun, *, has_refused: bool, has_pending: bool) -> None:
        """Record that every line of the run was answered. has_refused, has_pending: as of Run.

        Raises ClientError: then the ledger may have lost some of the answered lines.
        """
        notes = [register_record(f"through:{run.history}:{run.number}", _REFUSED if has_refused else "")]
        if not has_refused:
            notes.append(register_record(f"done:{run.history}:{run.number}", _PENDING if has_pending else ""))
        await self._client.create_transfers(notes)

    async def _open_accounts(self) -> None:
        """Make sure that the accounts exist: records refused by a bad account would be refused for ever."""
        with before_payments():
            outcomes = await self._client.create_accounts([Account(FILES, CURRENCY), Account(RUNS, CURRENCY)])
            accounts = await self._client.lookup_accounts([FILES, RUNS])
        for account in accounts:
            if account is None or (account.status, account.currency) != ("open", CURRENCY):
                raise ConfigError(
                    f"no payment was sent: `pay` records the files that it starts in the accounts {FILES} and {RUNS}, "
                    f"and one of them is not an open account in {CURRENCY}"
                )
        self._now_ns = outcomes[0].timestamp

    async def _look(self, ids: Sequence[str]) -> list[TransferRecord | None]:
        with before_payments():
            found = await self._client.lookup_transfers(ids)
        # Another payer may have taken such an id.
        return [record if record is not None and record.debit_account == FILES else None for record in found]

    async def _write(self, notes: Sequence[Transfer]) -> None:
        with before_payments():
            await self._client.create_transfers(notes)


def is_restored(error: BaseException | None) -> bool:
    """Whether the error comes from a ledger that may have lost payments since this client first met it."""
    return error is not None and (isinstance(error, BooksRestored) or is_restored(error.__cause__))


def data_loss_error(found: str) -> OutcomeUnknown:
    """The error for a run during which the ledger was restored or a standby promoted. found: what showed it."""
    return OutcomeUnknown(
        f"the ledger was restored or a standby was promoted while this file was sent, so lines that were confirmed may "
        f"be missing ({found}). {DATA_LOSS_ADVICE}. Then run the same command again: it sends the missing lines"
    )


@contextmanager
def before_payments() -> Iterator[None]:
    """Says that nothing was sent now. But without the records nobody knows whether an earlier run has made payments."""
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
