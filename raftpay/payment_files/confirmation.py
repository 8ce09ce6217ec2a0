"""Stops `raftpay pay` and asks the user when only a person can know whether a file's payments are new.

intake.py calls `check_confirmed` for a file that has earlier versions, or that shares payments with other files. The
question is an error message. It lists the paid and unpaid lines, and gives a code such as 3-9f2c, where 3 is the number
of unpaid lines. The user confirms by running the command again with --rest 3-9f2c.

Every piece of advice in these messages must be safe to follow: none may lead to a payment being made twice.
"""

from collections.abc import Iterator, Sequence
from typing import Final

from raftpay.errors import ConfigError
from raftpay.payment_files.overlap import Overlap
from raftpay.payment_files.register import FileRun, moment
from raftpay.payment_files.versions import FileVersion, VersionDifference

_FILES_SHOWN_MAX: Final = 10
_ADVICE_TO_RESTORE_LINES: Final = (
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

    `earlier` has the ledger's records of paying the file's earlier versions, and `difference` compares the file with
    those. `overlap` compares it with other files. `hint` is a further sentence for the message, or "". `has_skipped`
    says that the file has malformed lines, which are not sent.
    """
    unpaid_count = difference.unpaid if earlier else overlap.left
    # `gone` counts the earlier payments that no longer have a line. `altered` counts the unpaid lines that resemble a
    # payment of another file, and so may be that payment after an edit.
    is_altered = bool(unpaid_count and (difference.gone or overlap.altered))
    # The code for --rest includes the start of the file's digest, so it cannot confirm another version of the file.
    code = f"{unpaid_count}-{version.content[:4]}"
    if rest == code and not is_altered:
        return
    parts = [*_findings(version, earlier, difference, overlap), *filter(None, [hint])]
    if is_altered:
        parts += _advice_if_altered(version, overlap)
    elif unpaid_count:
        parts += _advice_if_lines_are_left(version, overlap, code)
    else:
        parts.append(_advice_if_all_is_paid(overlap, has_skipped=has_skipped))
    if overlap.paid:
        parts.append("If a line that is listed as paid is a further payment, pay it in a file of its own, with --run.")
    parts.append(_advice_if_all_is_new(version, difference))
    raise ConfigError("\n".join(parts))


def _advice_if_altered(version: FileVersion, overlap: Overlap) -> Iterator[str]:
    yield _ADVICE_TO_RESTORE_LINES
    if version.has_ids or overlap.altered:
        yield "Lines that are separate payments, not made before, can be moved to a file with another name."


def _advice_if_lines_are_left(version: FileVersion, overlap: Overlap, code: str) -> Iterator[str]:
    # In a file with ids, a corrected line still has the id that the ledger refused, so it needs --retry-refused.
    retry = "--retry-refused " if version.has_ids else ""
    what = "these are the same payments" if overlap.related else "it is the same file, corrected or extended"
    yield f"If {what}: {retry}--rest {code} pays what is left."
    # Paying this file uses up unpaid ids of the unfinished related files, so that they cannot pay a shared line again.
    if overlap.unfinished:
        yield f"That stops {named_runs(overlap.unfinished)}. If it has other unpaid lines, run it again afterwards."


def _advice_if_all_is_paid(overlap: Overlap, *, has_skipped: bool) -> str:
    what = "these are the same payments" if overlap.related else "it is the same file"
    skipped = ", except for any malformed line that is still owed. `--check` lists them" if has_skipped else ""
    return f"If {what}, nothing is left to pay{skipped}."


def _advice_if_all_is_new(version: FileVersion, difference: VersionDifference) -> str:
    if version.has_ids and not difference.has_new_ids:
        how = "give them new ids"
    else:
        how = "--run NAME pays all of them, under a new name of your choice, also those that were already made"
    return f"Only if all of these are new payments, such as next month's: {how}."


def _findings(
    version: FileVersion, earlier: Sequence[FileRun], difference: VersionDifference, overlap: Overlap
) -> Iterator[str]:
    """Yield the first lines of the message: what the file is related to, the counts, and the lines concerned."""
    counts = f"Nothing was sent. Payments already made: {difference.paid + len(overlap.paid):,}; left:"
    shares = f"shares payments with {named_runs(overlap.related)}"
    if earlier:
        latest = earlier[-1]
        # An unchanged file normally resumes its run (versions.py). It becomes its own earlier version if another file
        # has taken over from that run and used up its unpaid ids.
        relation = "was stopped for another file as" if latest.content == version.content else "is another version of"
        also_shares = f", and {shares}" if overlap.related else ""
        yield (
            f"{version.name} {relation} {named_runs([latest])}{also_shares}. {counts} "
            f"{difference.unpaid:,}; made, but no longer in the file: {difference.gone:,}."
        )
    else:
        yield f"{version.name} {shares}. {counts} {overlap.left:,}."
    details = difference.shown if earlier else overlap.shown_left
    for text in (*overlap.shown, *details):
        yield f"  {text}"
    # A run may still be going on unless all its lines were answered (`through_at`), or another file has taken over.
    if earlier and not earlier[-1].through_at and not earlier[-1].replaced_at:
        yield "The earlier version is unfinished, and another command may be paying it now."


def named_runs(runs: Sequence[FileRun]) -> str:
    """Name the files of the first few runs for the user, each with the time at which its payment started."""
    names = [f"{run.file}, started at {moment(run.begun_at)}" for run in runs[:_FILES_SHOWN_MAX]]
    return "; ".join(names) + (f"; and {len(runs) - len(names):,} more" if len(runs) > len(names) else "")
