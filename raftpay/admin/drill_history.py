"""Reads the reports that past drills left on disk, for `raftpay drill` and `raftpay status`.

A drill rehearses a failure and measures the outage. Each one leaves a `report.json` in a subfolder of `drills`.

This module lives apart from the drills and imports little, so that `raftpay status` starts quickly.
"""

from pathlib import Path
from typing import Final

import msgspec
from msgspec import Struct

from raftpay.errors import ConfigError

FOLDER_NAME: Final = "drills"
JSON_NAME: Final = "report.json"


class LostPayments(Struct, frozen=True):
    count: int


class PastDrill(Struct, frozen=True):
    """The fields of a drill's report that a list of past drills shows. `DrillReport` documents each field."""

    drill: str
    cluster_id: str
    is_live: bool
    is_good: bool
    began_at: str
    outage_s: float
    lost: LostPayments
    target: str = ""
    operator: str = ""


def read_drill_history(folder: Path) -> dict[Path, PastDrill]:
    """Return the drill reports in this folder by path, oldest first. Raises ConfigError if a report is unreadable."""
    reports = {}
    for path in folder.glob(f"*/{JSON_NAME}"):
        try:
            reports[path] = msgspec.json.decode(path.read_bytes(), type=PastDrill)
        except OSError as error:
            raise ConfigError(f"{path} cannot be read: {error.strerror}. Check its owner with `ls -l`") from error
        except (msgspec.DecodeError, UnicodeDecodeError) as error:
            raise ConfigError(f"{path} is not the report of a drill: {error}. Move it away") from error
    return dict(sorted(reports.items(), key=lambda path_and_report: path_and_report[1].began_at))
