"""Writes the report of rejected lines: a CSV file with each line's number, id, result, ISO 20022 code and advice.

Rejections are appended to REPORT.partial as they arrive, so they can be read even if the command is killed. Once the
whole file is processed, they replace the previous report. The partial file may also have lines of other commands, which
were interrupted or run at the same time. So each command makes its report from a private copy of its own lines.

The ledger gives no reason for `id_already_failed` if an early release refused the line, if another caller sent it, or
if time ran out. The reason is then copied from the previous report. Losing a report never affects what is paid.
"""

import contextlib
import csv
import os
import shutil
import tempfile
from collections.abc import Iterable, Iterator
from itertools import islice
from pathlib import Path
from typing import Final, TextIO

from raftpay.errors import ConfigError
from raftpay.payment_files import csv_writer
from raftpay.payment_files.lines import Rejection
from raftpay.support.atomic_file import replace_atomically
from raftpay.support.paths import exists, is_file

COLUMNS: Final = ("line", "id", "result", "iso_reason", "reason")
# At most this many rejections are loaded from an earlier report.
_EARLIER_MAX: Final = 100_000
# This many bytes at the end of a report are searched for the last line break. Every line is shorter than this.
_TAIL_BYTES: Final = 64 * 1024
# These results do not say why the ledger refused an id, so they explain nothing in a later report.
_NO_CAUSES: Final = ("id_already_failed", "duplicate_payment", "doubtful_payment")


class RejectionReport:
    """Writes one command's rejected lines to `path`. Raises ConfigError if a file there is not such a report."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.partial_path = path.with_name(path.name + ".partial")
        self._earlier_by_id: dict[str, Rejection] = {}
        if not os.access(path.parent, os.W_OK):
            raise ConfigError(f"the report {path} cannot be written in that folder: name another with --report")
        for report_file in (self.path, self.partial_path):
            # The new report will replace this path, which must not happen to a link or to a device like /dev/null.
            if report_file.is_symlink() or (exists(report_file) and not is_file(report_file)):
                raise ConfigError(f"the report {report_file} is not a regular file: name another with --report")
            self._earlier_by_id |= {rejection.id: rejection for rejection in _read_reasons(report_file)}
        # The partial file and then the private copy, once there is a rejection.
        self._files: list[TextIO] = []
        # The number of rejections that this command has written.
        self.count = 0
        # The error that stopped the report from being written, or "". It is not raised, because a full disk must not
        # stop payments.
        self.trouble = ""

    def explain(self, rejection: Rejection) -> Rejection:
        """Return the rejection, taking its reason from an earlier report if the ledger only says "refused before"."""
        earlier = self._earlier_by_id.get(rejection.id) if rejection.result == "id_already_failed" else None
        return earlier._replace(line=rejection.line) if earlier else rejection

    def add(self, rejections: Iterable[Rejection]) -> None:
        """Append rejections to the partial report, which is created when the first one arrives."""
        rows = [row._replace(iso_reason=row.iso_reason or "") for row in rejections]
        if not rows or self.trouble:
            return
        try:
            for file in self._open():
                file.write(csv_writer.csv_of_rows(rows))
                file.flush()
        except OSError as error:
            self.trouble = f"{self.partial_path} cannot be written: {error.strerror}"
            return
        self.count += len(rows)

    def _open(self) -> list[TextIO]:
        """Return the partial file and the private copy. The first call opens them, and writes any missing header."""
        if not self._files:
            _cut_torn_line(self.partial_path)
            self._files.append(self.partial_path.open("a", encoding="utf-8", newline=""))
            own = tempfile.TemporaryFile("w+", encoding="utf-8", newline="", dir=self.path.parent)  # noqa: SIM115 - see close
            self._files.append(own)
            for file in self._files:
                if file.tell() == 0:
                    file.write(csv_writer.csv_of_rows([COLUMNS]))
        return self._files

    def finish(self) -> Path | None:
        """Replace the old report with the new one. Return its path, or None if no line was rejected.

        After a write error (`trouble`), return the partial file's path instead, or None if nothing was written to it.
        """
        try:
            if not self.trouble:
                return self._replace()
        except OSError as error:
            self.trouble = f"{self.path} cannot be written: {error.strerror}"
        finally:
            self.close()
        return self.partial_path if self.count else None

    def _replace(self) -> Path | None:
        if self.count == 0:
            self.path.unlink(missing_ok=True)
            self.partial_path.unlink(missing_ok=True)
            return None
        _, private_copy = self._files
        private_copy.seek(0)
        with replace_atomically(self.path) as new:
            shutil.copyfileobj(private_copy.buffer, new)
        self.partial_path.unlink(missing_ok=True)
        return self.path

    def close(self) -> None:
        while self._files:
            # Ignore errors: closing flushes the buffer, which repeats any write error that was already noted.
            with contextlib.suppress(OSError):
                self._files.pop().close()


def _read_reasons(path: Path) -> Iterator[Rejection]:
    """Yield an earlier report's rejections that have a reason. Raises ConfigError if the file is not a report."""
    try:
        with path.open(encoding="utf-8", errors="replace", newline="") as file, contextlib.suppress(csv.Error):
            # An empty file is accepted as a report, because a run may have been killed before it wrote the header.
            if (header := file.readline(_TAIL_BYTES)) and header.rstrip("\r\n") != ",".join(COLUMNS):
                raise ConfigError(
                    f"{path} is not a report of rejected lines (its header is not {','.join(COLUMNS)}) and is left as "
                    "it is: move it to a fresh name, or name another with --report"
                )
            for row in islice(csv.reader(file), _EARLIER_MAX):
                match list(map(csv_writer.unescape_cell, row)):
                    case [_, line_id, result, iso_reason, reason] if result not in _NO_CAUSES:
                        yield Rejection(0, line_id, result, iso_reason or None, reason)
    except FileNotFoundError:
        return
    except OSError as error:
        raise ConfigError(f"the report {path} cannot be read: {error.strerror}; name another with --report") from error


def _cut_torn_line(path: Path) -> None:
    """Remove an incomplete last line, which a killed command may have left, so that new lines can be appended."""
    if not exists(path):
        return
    with path.open("r+b") as file:
        size = file.seek(0, os.SEEK_END)
        start = file.seek(max(0, size - _TAIL_BYTES))
        end = file.read().rfind(b"\r\n")
        if end >= 0:
            file.truncate(start + end + 2)
