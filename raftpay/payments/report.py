"""The rejected lines of a run, in a CSV file beside the payments: line, id, result, ISO 20022 reason code, what to do.

A run appends to FILE.partial as it goes. Once it has been through the whole file, its lines replace the report of the
run before. So whatever ends a run early, what is known so far can be read. The report also preserves reasons: the
ledger answers `id_already_failed` to an id that it refused before, without repeating why, so the reason is taken from
the earlier run's report. No payment depends on these files.
"""

import contextlib
import csv
import os
import shutil
from collections.abc import Iterable
from pathlib import Path
from typing import Final, TextIO

from raftpay.atomic_file import replace_atomically
from raftpay.errors import ConfigError
from raftpay.ledger import CreateTransferResult
from raftpay.payments import csv_writer
from raftpay.payments.lines import Rejection

COLUMNS: Final = ("line", "id", "result", "iso_reason", "reason")
# Reasons of earlier runs kept in memory; beyond that, `id_already_failed` is reported without its cause.
EARLIER_MAX: Final = 100_000
# A line of the report is shorter than this.
_TAIL_BYTES: Final = 64 * 1024

_FAILED_BEFORE: Final = CreateTransferResult.ID_ALREADY_FAILED.wire_name


class RejectionReport:
    """The report of one run. Raises ConfigError if a file that is not such a report is in its place.

    path: where the report goes.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self.partial_path = path.with_name(path.name + ".partial")
        # Rejections of earlier runs that have a reason, by id.
        self._earlier: dict[str, Rejection] = {}
        if not os.access(path.parent, os.W_OK):
            raise ConfigError(f"the report {path} cannot be written in that folder: name another with --report")
        for found in (self.path, self.partial_path):
            # The finished report replaces what is there, which must not be a device such as /dev/null.
            if found.is_symlink() or (found.exists() and not found.is_file()):
                raise ConfigError(f"the report {found} is not a regular file: name another with --report")
            self._read_earlier(found)
        self._file: TextIO | None = None
        # Where this run's lines start in the partial file; the lines before are from interrupted runs.
        self._start = 0
        self.count = 0
        # Why nothing more is written, or "": a full disk must not stop payments.
        self.trouble = ""

    def explain(self, rejection: Rejection) -> Rejection:
        """The rejection with the reason from an earlier run, if the ledger only says that it was refused before."""
        if rejection.result != _FAILED_BEFORE:
            return rejection
        earlier = self._earlier.get(rejection.id)
        return rejection if earlier is None else earlier._replace(line=rejection.line)

    def add(self, rejections: Iterable[Rejection]) -> None:
        """Append lines of the file, in order. The report is created with the first of them."""
        rows = list(rejections)
        if not rows or self.trouble:
            return
        try:
            file = self._file or self._open()
            csv_writer.CsvWriter(file).writerows(row._replace(iso_reason=row.iso_reason or "") for row in rows)
            file.flush()
        except OSError as error:
            self.trouble = f"{self.partial_path} cannot be written: {error.strerror}"
            return
        self.count += len(rows)

    def _open(self) -> TextIO:
        _cut_torn_line(self.partial_path)
        self._file = self.partial_path.open("a", encoding="utf-8", newline="")
        if self._file.tell() == 0:
            csv_writer.CsvWriter(self._file).writerow(COLUMNS)
            self._file.flush()
        self._start = self._file.tell()
        return self._file

    def finish(self) -> Path | None:
        """The whole file is done: replace the report by this run's lines. None if there are none."""
        self.close()
        if self.trouble:
            return self.partial_path if self.count else None
        try:
            return self._replace()
        except OSError as error:
            self.trouble = f"{self.path} cannot be written: {error.strerror}"
            return self.partial_path if self.count else None

    def _replace(self) -> Path | None:
        if self.count == 0:
            self.path.unlink(missing_ok=True)
            self.partial_path.unlink(missing_ok=True)
            return None
        with self.partial_path.open("rb") as partial, replace_atomically(self.path) as new:
            new.write((",".join(COLUMNS) + "\r\n").encode())
            partial.seek(self._start)
            shutil.copyfileobj(partial, new)
        self.partial_path.unlink()
        return self.path

    def close(self) -> None:
        """Close the partial file and leave it where it is."""
        if self._file is not None:
            # What could not be written before cannot be written now.
            with contextlib.suppress(OSError):
                self._file.close()
            self._file = None

    def _read_earlier(self, path: Path) -> None:
        try:
            file = path.open(encoding="utf-8", errors="replace", newline="")
        except FileNotFoundError:
            return
        except OSError as error:
            raise ConfigError(
                f"the report {path} cannot be read: {error.strerror}; name another with --report"
            ) from error
        with file:
            rows = csv.reader(file)
            # An empty file has nothing to lose: a run may have been killed before it wrote the header.
            if tuple(next(rows, COLUMNS)) != COLUMNS:
                message = f"{path} is not a report of rejected lines (its header is not {','.join(COLUMNS)})"
                raise ConfigError(f"{message} and is left as it is: move it away, or name another with --report")
            # If the file is damaged, stop reading: it only provides explanations.
            with contextlib.suppress(csv.Error):
                for row in rows:
                    # The last line may be truncated if a run was killed.
                    if len(row) == len(COLUMNS) and len(self._earlier) < EARLIER_MAX and row[2] != _FAILED_BEFORE:
                        _, given_id, result, iso_reason, reason = map(csv_writer.unescape_cell, row)
                        self._earlier[given_id] = Rejection(0, given_id, result, iso_reason or None, reason)


def _cut_torn_line(path: Path) -> None:
    """Remove the incomplete last line of a killed run; otherwise the next line would seem to be part of it."""
    if not path.exists():
        return
    with path.open("r+b") as file:
        size = file.seek(0, os.SEEK_END)
        start = file.seek(max(0, size - _TAIL_BYTES))
        end = file.read().rfind(b"\r\n")
        if end >= 0:
            file.truncate(start + end + 2)
