"""Progress through a file: a bar on a terminal, otherwise a line every few seconds. On stderr; stdout is for the
summary.
"""

import contextlib
import sys
import time
from collections.abc import Iterator
from typing import Final

from rich.progress import BarColumn, Progress, TaskProgressColumn, TextColumn, TimeRemainingColumn
from rich.text import Text

from raftpay.payments import Acknowledgement
from raftpay_cli.output import console, say

LINE_EVERY_S: Final = 5.0


@contextlib.contextmanager
def progress(name: str) -> Iterator["ProgressDisplay"]:
    """Show the progress of one file while the block runs."""
    if not sys.stderr.isatty():
        yield ProgressDisplay(name, None)
        return
    bar = Progress(
        TextColumn("{task.description}", markup=False),
        BarColumn(),
        TaskProgressColumn(),
        TextColumn("{task.fields[told]}", markup=False),
        TimeRemainingColumn(),
        console=console(is_error=True),
    )
    with bar:
        yield ProgressDisplay(name, bar)


class ProgressDisplay:
    """Shows what a run reports."""

    def __init__(self, name: str, bar: Progress | None) -> None:
        self._name, self._bar = name, bar
        self._task = None if bar is None else bar.add_task(name, total=None, told="")
        self._lines = self._rejected = 0
        self._told_at = time.monotonic()

    def acknowledged(self, answer: Acknowledgement) -> None:
        self._lines += answer.lines
        self._rejected += answer.rejected
        rate = self._lines / answer.seconds if answer.seconds > 0 else 0.0
        rejected = f", {self._rejected:,} rejected" if self._rejected else ""
        told = f"{self._lines:,} lines, {rate:,.0f}/s{rejected}"
        if self._bar is not None and self._task is not None:
            self._bar.update(self._task, total=answer.size, completed=answer.position, told=told)
        elif time.monotonic() - self._told_at >= LINE_EVERY_S:
            self._told_at = time.monotonic()
            left = answer.size - answer.position
            eta = f", {left * answer.seconds / answer.position:.0f} s left" if answer.position else ""
            percent = 100 * answer.position // answer.size if answer.size else 100
            say(f"{self._name}: {percent} %, {told}{eta}")

    def notice(self, text: str) -> None:
        if self._bar is None:
            say(text)
        else:
            self._bar.console.print(Text(text, style="yellow"))
