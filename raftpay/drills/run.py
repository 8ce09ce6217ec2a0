"""Runs any drill: gives it a folder, and makes a report of it however it ends. Called by `raftpay drill`."""

from collections.abc import Callable
from pathlib import Path

from raftpay.drills.folder import CLUSTERS_NAME, drill_folder, save
from raftpay.drills.judge import Finding
from raftpay.drills.report import Course, Report, conclude
from raftpay.errors import ConfigError, RaftpayError


def run_drill(course: Course, out: Path, body: Callable[[Path], None]) -> tuple[Report, Path]:
    """Run `body` with a folder for its clusters. Returns the report and where it is.

    A drill that cannot go on has failed, and its report says why. Raises ConfigError if it did not begin.
    """
    with drill_folder(out, course.drill) as folder:
        try:
            body((folder / CLUSTERS_NAME).absolute())
        except ConfigError:
            raise
        except RaftpayError as error:
            course.findings.append(Finding("the drill ran to its end", False, str(error)))
        report = conclude(course)
        save(report, folder)
        return report, folder
