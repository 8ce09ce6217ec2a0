"""Chooses the run that pays a file, given what the ledger's register knows of it. Pure; called by opening.py.

A file is recognised by its bytes, or else by its name. The same bytes again are the same payments. Other bytes under a
known name may be next month's payments or a correction. The file cannot tell which; a person does, with --run or
--rest.
"""

from collections.abc import Sequence
from dataclasses import dataclass

from raftpay.payments.register import FileRun


@dataclass(frozen=True, slots=True)
class FileVersion:
    """A file that has been read. content: the digest of its bytes. has_ids: it gives its payments their ids."""

    name: str
    content: str
    lines: int
    has_ids: bool


@dataclass(frozen=True, slots=True)
class RunChoice:
    """run: pays the file; begun_at is 0 if it has not started yet.

    earlier: the runs of other versions of this file, whose payments must not be made again.
    """

    run: FileRun
    earlier: Sequence[FileRun] = ()


def choose_run(history: Sequence[FileRun], version: FileVersion, *, run_name: str) -> RunChoice:
    """Choose the run that pays the file. history: all that is known of it, oldest first. run_name: the value of
    --run.
    """
    if run_name:
        known = [run for run in history if run.is_named(run_name)]
    else:
        known = [run for run in history if run.content == version.content] or list(history)
    versions = [run for run in history if known and run.base == known[-1].base]
    if versions and versions[-1].content == version.content and not _has_lost_ids(versions[-1]):
        return RunChoice(versions[-1], versions[:-1])
    number = len(history) + 1
    run = FileRun(
        history[0].history if history else version.content,
        number,
        version.content,
        version.lines,
        version.has_ids,
        base=versions[-1].base if versions else number,
        name=versions[-1].name if versions else run_name,
        file=version.name,
    )
    return RunChoice(run, versions)


def _has_lost_ids(run: FileRun) -> bool:
    """Another file has spent the ids of its unpaid lines, and a new run gives them others."""
    return run.replaced_at > 0 and not (run.has_ids or run.adopted)
