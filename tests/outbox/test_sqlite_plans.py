"""SQLite goes through the list of an update once, and not once for each of its rows."""

from collections import defaultdict

import pytest
import sqlalchemy as sa

from raftpay.outbox import statements
from raftpay.outbox.sqlalchemy import add_tables

JOINING_UPDATES = [
    name
    for name, text in vars(statements).items()
    if isinstance(text, str) and text.startswith("UPDATE") and "FROM (SELECT value FROM" in text
]


@pytest.mark.parametrize("name", JOINING_UPDATES)
def test_an_update_looks_up_a_row_for_each_item_of_its_list(name: str) -> None:
    metadata, engine = sa.MetaData(), sa.create_engine("sqlite://")
    add_tables(metadata)
    metadata.create_all(engine)
    explain = f"EXPLAIN QUERY PLAN {statements.for_sqlite(getattr(statements, name))}"

    plan = engine.raw_connection().driver_connection.execute(explain, defaultdict(str)).fetchall()
    engine.dispose()

    # The outer loop comes first.
    loops = [step.split()[:2] for *_, step in plan if step.startswith(("SCAN", "SEARCH")) and "_state" not in step]
    assert loops[:2] == [["SCAN", "json_each"], ["SEARCH", getattr(statements, name).split()[1]]]
