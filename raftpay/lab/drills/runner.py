"""The folder of a drill: its clusters while it runs, then its report.

Runs any drill: gives it a folder, and makes a report of it however it ends. Called by `raftpay drill`.
"""

import contextlib
import datetime
import os
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final

import msgspec

from raftpay.admin.drill_history import JSON_NAME
from raftpay.errors import ConfigError, RaftpayError
from raftpay.lab.drills.report import DrillLog, DrillReport, conclude
from raftpay.lab.drills.report_page import render_page
from raftpay.lab.drills.verification import DrillFinding
from raftpay.storage.disk import storage_error

PAGE_NAME: Final = "report.html"
# The clusters of a drill, with their data and logs.
CLUSTERS_NAME: Final = "clusters"


@contextlib.contextmanager
def drill_folder(out: Path, drill: str) -> Iterator[Path]:
    """A new folder for one drill, removed if the drill ends without a report. Raises ConfigError."""
    now = datetime.datetime.now(tz=datetime.UTC)
    folder = out / f"{now:%Y%m%dT%H%M%S}-{drill}-{os.getpid()}"
    try:
        (folder / CLUSTERS_NAME).mkdir(parents=True)
    except OSError as error:
        raise ConfigError(f"{folder} cannot be made: {error.strerror}. Name another folder with --out") from error
    try:
        yield folder
    finally:
        if not (folder / JSON_NAME).exists():
            shutil.rmtree(folder, ignore_errors=True)
            with contextlib.suppress(OSError):
                out.rmdir()  # if this was its first drill


def save(report: DrillReport, folder: Path) -> None:
    """Write the report. Data and logs stay only after a failed drill. Raises StorageError."""
    try:
        (folder / PAGE_NAME).write_text(render_page(report), encoding="utf-8")
        written = folder / f"{JSON_NAME}.new"
        written.write_bytes(msgspec.json.format(msgspec.json.encode(report), indent=2) + b"\n")
        written.replace(folder / JSON_NAME)
    except OSError as error:
        raise storage_error(error, f"writing the report of the drill to {folder}") from error
    if report.is_good:
        shutil.rmtree(folder / CLUSTERS_NAME)


def run_drill(drill_log: DrillLog, out: Path, body: Callable[[Path], None]) -> tuple[DrillReport, Path]:
    """Run `body` with a folder for its clusters. Returns the report and where it is.

    A drill that cannot go on has failed, and its report says why. Raises ConfigError if it did not begin.
    """
    with drill_folder(out, drill_log.drill) as folder:
        try:
            body((folder / CLUSTERS_NAME).absolute())
        except ConfigError:
            raise
        except RaftpayError as error:
            drill_log.findings.append(DrillFinding("the drill ran to its end", False, str(error)))
        report = conclude(drill_log)
        save(report, folder)
        return report, folder
