"""What `pay` asks when only a person knows what a file means. Each piece of advice must be safe to follow. Pure."""

from collections.abc import Iterator, Sequence
from typing import Final

from raftpay.errors import ConfigError
from raftpay.payments.choice import FileVersion
from raftpay.payments.earlier import VersionDifference
from raftpay.payments.overlap import Overlap
from raftpay.payments.register import FileRun, moment

_FILES_SHOWN_MAX: Final = 10
_RESTORE: Final = (
    "If it is the same file, corrected: only you can tell which of its lines stand for payments that were made in "
    "another form. Restore those as they were paid, and run the command again for what is left. If somebody was paid "
    "too little, add a line for the difference; if too much, take the difference back with another payment. For "
    "payments that were refused, run the original file with --retry-refused."
)


def check_confirmed(
    version: FileVersion,
    earlier: Sequence[FileRun],
    difference: VersionDifference,
    overlap: Overlap,
    *,
    rest: str,
    hint: str,
) -> None:
    """Raises ConfigError asking a person what this file means, unless --rest has answered.

    If a paid line is gone and there are new ones, one of these may be its altered form: then no answer will do.
    """
    left = difference.unpaid if earlier else overlap.left
    is_altered = bool(left and (difference.gone or overlap.altered))
    # Valid for this version only: the same command may be run again with another one.
    answer = f"{left}-{version.content[:4]}"
    if rest == answer and not is_altered:
        return
    parts = [*_findings(version, earlier, difference, overlap), *filter(None, [hint])]
    if is_altered:
        parts.append(_RESTORE)
    elif left:
        # A line keeps its id when it is corrected, and the id of a refused one is spent.
        retry = "--retry-refused " if version.has_ids else ""
        what = "these are the same payments" if overlap.related else "it is the same file, corrected or extended"
        parts.append(f"If {what}: {retry}--rest {answer} pays what is left.")
        if overlap.unfinished:
            parts.append(
                f"That stops {_named(overlap.unfinished)}. If it has other unpaid lines, run it again afterwards."
            )
    else:
        parts.append(
            f"If {'these are the same payments' if overlap.related else 'it is the same file'}, nothing is left to pay."
        )
    if is_altered and (version.has_ids or overlap.altered):
        parts.append("Lines that are separate payments, not made before, can be moved to a file with another name.")
    if overlap.paid:
        parts.append("If a line that is listed as paid is a further payment, pay it in a file of its own, with --run.")
    how = (
        "give them new ids"
        if version.has_ids and not difference.has_new_ids
        else "--run NAME pays all of them, under a new name of your choice"
    )
    parts.append(f"Only if all of these are new payments, such as next month's: {how}.")
    raise ConfigError("\n".join(parts))


def _findings(
    version: FileVersion, earlier: Sequence[FileRun], difference: VersionDifference, overlap: Overlap
) -> Iterator[str]:
    counts = f"Nothing was sent. Payments already made: {difference.paid + len(overlap.paid):,}; left:"
    shares = f"shares payments with {_named(overlap.related)}"
    if earlier:
        what = "was stopped for another file as" if earlier[-1].content == version.content else "is another version of"
        yield (
            f"{version.name} {what} {_named(earlier[-1:])}{f', and {shares}' if overlap.related else ''}. {counts} "
            f"{difference.unpaid:,}; made, but no longer in the file: {difference.gone:,}."
        )
    else:
        yield f"{version.name} {shares}. {counts} {overlap.left:,}."
    yield from (f"  {text}" for text in (*overlap.shown, *(difference.shown if earlier else overlap.shown_left)))


def _named(runs: Sequence[FileRun]) -> str:
    names = [f"{run.file}, started at {moment(run.begun_at)}" for run in runs[:_FILES_SHOWN_MAX]]
    return "; ".join(names) + (f"; and {len(runs) - len(names):,} more" if len(runs) > len(names) else "")
