"""Stops `raftpay pay` and asks the user when only a person can know whether a file's payments are new.

Every piece of advice in these messages must be safe to follow: none may lead to a payment being made twice.
"""

from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from raftpay.client import AsyncClient
from raftpay.errors import ConfigError
from raftpay.ledger import Transfer
from raftpay.payment_files.fingerprints import Sketch
from raftpay.payment_files.lines import LineBatch
from raftpay.payment_files.overlap import Overlap
from raftpay.payment_files.register import FileRegister, FileRun, before_payments, moment
from raftpay.payment_files.submitter import is_same_payment
from raftpay.payment_files.versions import FileVersion, VersionDifference

_FILES_SHOWN_MAX: Final = 10
_RESTORE: Final = (
    "If it is the same file, corrected: only you can tell which of its lines stand for payments that were made in "
    "another form. Restore those as they were paid, and run the command again for what is left. If somebody was paid "
    "too little, add a line for the difference; if too much, take the difference back with another payment. For "
    "payments that were refused and are still owed, run the original file with --retry-refused."
)


def check_confirmed(
    version: FileVersion,
    earlier: Sequence[FileRun],
    difference: VersionDifference,
    overlap: Overlap,
    *,
    rest: str,
    hint: str,
    has_skipped: bool,
) -> None:
    """Raise a ConfigError that asks the user what to do with a partly paid file, unless `rest` is the right code.

    The error message gives the confirmation code to pass to --rest. No code is accepted if a paid line has vanished
    from the file and unpaid lines remain: one of those may be the paid line after an edit.
    """
    left = difference.unpaid if earlier else overlap.left
    is_altered = bool(left and (difference.gone or overlap.altered))
    # The code for --rest includes the start of the file's digest, so it cannot confirm another version of the file.
    answer = f"{left}-{version.content[:4]}"
    if rest == answer and not is_altered:
        return
    parts = [*_findings(version, earlier, difference, overlap), *filter(None, [hint])]
    if is_altered:
        parts.append(_RESTORE)
    elif left:
        # In a file with ids, a corrected line still has the id that the ledger refused, so it needs --retry-refused.
        retry = "--retry-refused " if version.has_ids else ""
        what = "these are the same payments" if overlap.related else "it is the same file, corrected or extended"
        parts.append(f"If {what}: {retry}--rest {answer} pays what is left.")
        if overlap.unfinished:
            parts.append(
                f"That stops {_named(overlap.unfinished)}. If it has other unpaid lines, run it again afterwards."
            )
    else:
        what = "these are the same payments" if overlap.related else "it is the same file"
        skipped = ", except for any malformed line that is still owed. `--check` lists them" if has_skipped else ""
        parts.append(f"If {what}, nothing is left to pay{skipped}.")
    if is_altered and (version.has_ids or overlap.altered):
        parts.append("Lines that are separate payments, not made before, can be moved to a file with another name.")
    if overlap.paid:
        parts.append("If a line that is listed as paid is a further payment, pay it in a file of its own, with --run.")
    how = (
        "give them new ids"
        if version.has_ids and not difference.has_new_ids
        else "--run NAME pays all of them, under a new name of your choice, also those that were already made"
    )
    parts.append(f"Only if all of these are new payments, such as next month's: {how}.")
    raise ConfigError("\n".join(parts))


def _findings(
    version: FileVersion, earlier: Sequence[FileRun], difference: VersionDifference, overlap: Overlap
) -> Iterator[str]:
    counts = f"Nothing was sent. Payments already made: {difference.paid + len(overlap.paid):,}; left:"
    shares = f"shares payments with {_named(overlap.related)}"
    if earlier:
        latest = earlier[-1]
        relation = "was stopped for another file as" if latest.content == version.content else "is another version of"
        also_shares = f", and {shares}" if overlap.related else ""
        yield (
            f"{version.name} {relation} {_named([latest])}{also_shares}. {counts} "
            f"{difference.unpaid:,}; made, but no longer in the file: {difference.gone:,}."
        )
    else:
        yield f"{version.name} {shares}. {counts} {overlap.left:,}."
    details = difference.shown if earlier else overlap.shown_left
    for text in (*overlap.shown, *details):
        yield f"  {text}"
    if earlier and not earlier[-1].through_at and not earlier[-1].replaced_at:
        yield "The earlier version is unfinished, and another command may be paying it now."


def _named(runs: Sequence[FileRun]) -> str:
    names = [f"{run.file}, started at {moment(run.begun_at)}" for run in runs[:_FILES_SHOWN_MAX]]
    return "; ".join(names) + (f"; and {len(runs) - len(names):,} more" if len(runs) > len(names) else "")


# `check_leading_zeros` tests this many lines from the start of the file, because people often pay those first as a
# trial. It tests up to as many from the rest of the file, padding each id with zeros to every width up to `_WIDTH_MAX`.
_LINES_MAX: Final = 100
_WIDTH_MAX: Final = 24


def is_number(payment_id: str) -> bool:
    return payment_id.removesuffix(".0").isdigit()


def _other_spellings(payment_id: str) -> list[str]:
    """Return the same number with other leading zeros. For "0101", those are "101", "00101", "000101" and so on."""
    number = str(int(payment_id.removesuffix(".0")))
    spellings = (number.zfill(width) for width in range(len(number), _WIDTH_MAX + 1))
    return [spelling for spelling in spellings if spelling != payment_id]


async def check_leading_zeros(
    batches: Iterable[LineBatch], unfinished: Sequence[FileRun], client: AsyncClient, register: FileRegister, name: str
) -> None:
    """Raise ConfigError if a line was already paid under an id that differs only in leading zeros or a trailing ".0".

    Spreadsheets turn the id 000101 into 101 or 101.0. The ledger would take that for a new id and pay the line again.
    The lines of the `unfinished` runs count as paid, since they may be sent at any moment.
    """
    sample = list[tuple[int, Transfer]]()
    step = 1
    count = 0
    first = list[tuple[int, Transfer]]()
    for batch in batches:
        for line, payment in zip(batch.lines, batch.events, strict=True):
            if is_number(payment.id) and isinstance(payment, Transfer):
                if count < _LINES_MAX:
                    first.append((line, payment))
                elif count % step == 0:
                    sample.append((line, payment))
                if len(sample) > _LINES_MAX:
                    sample = sample[::2]
                    step = 2 * step
                count += 1
    others = [(line, payment, other) for line, payment in first + sample for other in _other_spellings(payment.id)]
    if not others:
        return
    payments = {other: payment for _, payment, other in others}
    # For each other spelling under which the same payment exists, what to say about it.
    findings = dict[str, str]()
    for run in unfinished:
        sketch = await register.sketch(run) or Sketch()
        keys = iter(sketch.keys)
        async for ids in register.ids(run):
            for other, key in zip(ids, keys, strict=False):
                if other in payments and key in Sketch().add([payments[other]]).keys:
                    findings[other] = f"has the id {other} in {_named([run])}"
    with before_payments():
        found = await client.lookup_transfers([other for _, _, other in others])
    for (_, payment, other), paid in zip(others, found, strict=True):
        if paid and is_same_payment(paid, payment):
            findings[other] = f"was made with the id {other} at {moment(paid.timestamp)}"
    if repeats := [(line, payment, findings[other]) for line, payment, other in others if other in findings]:
        line, payment, finding = repeats[0]
        lines = ", ".join(dict.fromkeys(str(number) for number, _, _ in repeats))
        tested = len(first) + len(sample)
        untested = f" Only {tested:,} of {count:,} such ids were looked up." if tested < count else ""
        raise ConfigError(
            f"{name}, line {line} has the id {payment.id}, and the same payment {finding}. "
            "A spreadsheet may have changed its zeros. Lines found to be paid in that way: "
            f"{lines}.{untested} Nothing was sent. Use the file with its original ids. Only if all of these are new "
            "payments: --run NAME pays them, and every other line whose id is new, even if it was paid under another id"
        )
