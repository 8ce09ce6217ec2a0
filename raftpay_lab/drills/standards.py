"""Compares a drill's measurements with what disaster-recovery standards such as DORA and GB/T 20988 require.

The standards also cover premises, staff and documents, which a drill cannot assess. So the texts say that figures
"correspond" to a level, and never that they comply with it.

report_page.py shows the rows of `answers` as a table. RTO is the time without payments, and RPO is the age of the
oldest payment that was lost. The standards are China's GB/T 20988 (information systems) and JR/T 0044 (banks), the
international PFMI (financial market infrastructures), and the EU's DORA.
"""

from collections.abc import Iterator
from typing import Final, NamedTuple

from raftpay_lab.drills.report import DrillReport

_MINUTE_S: Final = 60.0
_HOUR_S: Final = 3600.0
# The longest recovery time (RTO) that the standard GB/T 20988 allows at level 5, in both of its editions.
_LEVEL_5_S: Final = 2 * _HOUR_S
# Only these drills are rated against a standard's levels, because only they lose a whole zone without warning.
# The names are those of the commands: `drill site` loses one zone, and `drill zones` loses each of three in turn.
_DISASTERS: Final = ("site", "zones", "promote", "restore")
# These drills move the payments to another cluster.
_SWITCHING: Final = ("switch", "promote")
_NO_DISASTER: Final = "No zone was lost in this drill, so it shows no level. Run raftpay drill site, promote or restore"


class StandardRow(NamedTuple):
    """One requirement of a standard, together with what the drill measured for it."""

    standard: str
    asks: str
    measured: str


def answers(report: DrillReport) -> Iterator[StandardRow]:
    """Yield the rows of the standards table for a drill that passed."""
    outage_s = report.outage_s
    lost_s = report.lost_age_s
    meets_top_class = outage_s < 6 * _HOUR_S and lost_s < 15 * _MINUTE_S
    yield StandardRow(
        "GB/T 20988-2025",
        "Level 6: RTO of minutes, RPO 0, a remote cluster. Level 5: RTO up to 2 h, RPO up to 30 min",
        _rating_text(report, f"figures correspond to {_level(report)}"),
    )
    yield StandardRow(
        "JR/T 0044-2008",
        "Top class: RTO under 6 h, RPO under 15 min; a drill every year",
        _rating_text(report, f"figures {'correspond' if meets_top_class else 'do not correspond'} to the top class"),
    )
    yield StandardRow(
        "PFMI, principle 17",
        "Critical systems resume within 2 h; settlement by the end of the day; a second zone",
        _rating_text(report, f"payments resumed {'within' if outage_s <= 2 * _HOUR_S else 'later than'} 2 h"),
    )
    yield StandardRow("DORA, articles 11(6), 24(6)", "Yearly tests, switch-over included", _switchover_text(report))
    yield StandardRow(
        "DORA, article 12", "Restores are tested, on segregated systems, and reconciled", _restore_text(report)
    )
    yield StandardRow(
        "DORA, article 18(1)",
        "Of an incident: transactions affected, duration, loss of data",
        f"{report.at_risk.count:,} affected, {seconds(outage_s)}, {report.lost.count:,} lost",
    )


def _rating_text(report: DrillReport, rating: str) -> str:
    """Return the measured RTO and RPO followed by `rating`, or the reason why this kind of drill is not rated."""
    if report.drill == "system":
        return "This drill stalls the backup and pauses for its checks, so it shows no level. Run raftpay drill promote"
    if report.drill not in _DISASTERS:
        return _NO_DISASTER
    where = "Your backup, restored on one machine" if report.is_live else "A test cluster, all zones on one machine"
    # The RPO is 0 too if only the last batch was lost.
    lost = f", {report.lost.count:,} payments lost" if report.lost.count else ""
    return f"{where}. RTO {seconds(report.outage_s)}, RPO {seconds(report.lost_age_s)}{lost}: {rating}"


def _level(report: DrillReport) -> str:
    """Return the level of GB/T 20988 to which the drill's figures correspond."""
    # GB/T 20988 level 6 requires zero loss and a short outage. Only Raft across zones guarantees zero loss. The other
    # drills depend on an asynchronous backup, so losing nothing there is luck.
    if report.drill in ("site", "zones") and report.lost.count == 0 and report.outage_s < _HOUR_S:
        return "level 6"
    return "level 5" if report.outage_s <= _LEVEL_5_S and report.lost_age_s <= 30 * _MINUTE_S else "a level below 5"


def _switchover_text(report: DrillReport) -> str:
    """Say whether the drill has shown the switchover that DORA asks for."""
    if report.drill in _SWITCHING and report.is_live:
        return "This drill switched your cluster over"
    rehearsed = "Rehearsed on test clusters only" if report.drill in _SWITCHING else "Not shown"
    return f"{rehearsed}. Run raftpay drill switch --live"


def _restore_text(report: DrillReport) -> str:
    """Say whether the drill has shown the restore that DORA asks for."""
    if report.drill == "restore" and report.is_live:
        return (
            f"Your backup was restored on {report.host or 'one machine'} and compared with the original. The drill "
            "cannot tell whether that machine is segregated from production"
        )
    rehearsed = "Rehearsed on one machine, with a test cluster" if report.drill == "restore" else "Not shown"
    return f"{rehearsed}. Run raftpay drill restore --live on a segregated machine"


def seconds(value: float) -> str:
    """Format a measured duration with a sensible precision, such as 85 ms, 2.31 s or 14 min 5 s."""
    # From 0.9995 s on, the milliseconds would be rounded to 1000.
    if 0 < value < 0.9995:
        return f"{value * 1000:.0f} ms"
    if value < _MINUTE_S:
        return f"{value:.2f} s" if value else "0 s"
    minutes, rest = divmod(round(value), 60)
    return f"{minutes} min {rest} s"
