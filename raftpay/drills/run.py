"""Runs any drill: gives it a folder, and makes a report of it however it ends. Called by `raftpay drill`."""

from collections.abc import Callable
from pathlib import Path

from raftpay.drills.folder import CLUSTERS_NAME, drill_folder, save
from raftpay.drills.judge import DrillFinding
from raftpay.drills.report import DrillLog, DrillReport, conclude
from raftpay.errors import ConfigError, RaftpayError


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
