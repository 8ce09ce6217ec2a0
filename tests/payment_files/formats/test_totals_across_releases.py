"""No table that 0.9.0 or 0.10.0 paid rightly or stopped is paid wrongly now. Run with -s to see the counts."""

import random
from collections import Counter

import pytest

from tests.payment_files.formats.awkward_tables import Kind, TreacherousTable
from tests.releases.table import PRESENT, Release, unpack

EARLIER = {"0.9.0": Release("d9bd1bd"), "0.10.0": Release("7e2534e")}


def outcome(table, checked):
    """Return what paying would do, judging by the result of --check."""
    if checked["exit"] != 0:
        return "stopped"
    owed = table.lines(Kind.PAYMENT, Kind.CREDIT_NOTE)
    sent = checked["json"]["sendable"], sum(total["amount_minor"] for total in checked["json"]["totals"].values())
    return "right" if sent == (len(owed), sum(owed.values())) else "wrong"


@pytest.mark.long
@pytest.mark.usefixtures("earlier_releases")
def test_no_table_is_paid_wrongly_that_an_earlier_release_paid_rightly_or_stopped(tmp_path):
    tables = {}
    for seed in range(1000):
        table = TreacherousTable(random.Random(seed))
        (tmp_path / f"{seed}.csv").write_bytes(table.with_decimal_points())
        settings = " ".join(f"--set={name}={value}" for name, value in table.settings.items())
        tables[f"pay {seed}.csv --check {settings}"] = table

    def outcomes(code):
        (checked,) = code.run(tmp_path, ["commands", list(tables)])
        return {command: outcome(table, checked[command]) for command, table in tables.items()}

    now = outcomes(PRESENT)
    flawed = {command for command, table in tables.items() if table.lines(Kind.WRONG_TOTAL, Kind.CREDIT_NOTE)}
    print(f"{len(tables) - len(flawed)} tables are right. Now: {Counter(now.values())}")  # noqa: T201
    for version, release in EARLIER.items():
        then = outcomes(unpack(release, tmp_path / version))
        newly_asked = [command for command in tables if (then[command], now[command]) == ("right", "stopped")]
        print(f"{version}: {Counter(then.values())}; of those paid rightly, {len(newly_asked)} now ask")  # noqa: T201

        assert [command for command in tables if now[command] == "wrong" and then[command] != "wrong"] == []
        assert any((then[command], now[command]) == ("wrong", "stopped") for command in flawed)
    assert "right" in now.values()
