"""--to-index of `recover plan` and `reconcile`: the way past a log entry that cannot be applied."""

from collections.abc import Iterator, Sequence
from typing import Final

import click
from rich.table import Table

from raftpay.replica.failed_entries import LoggedEvent
from raftpay_cli.output import table

_UNAPPLIED_SHOWN: Final = 20

to_index_option: Final = click.option(
    "--to-index",
    type=click.IntRange(1),
    metavar="N",
    help="Read the old log only up to entry N, and list what follows. For an entry that cannot be applied.",
)


def unapplied_tables(events: Sequence[LoggedEvent]) -> Iterator[Table | str]:
    if events:
        yield f"Left out by --to-index: {len(events):,}" + ", all of them in --json" * (len(events) > _UNAPPLIED_SHOWN)
        shown = table("entry", "by", "kind", "id", "from", "to", "minor units", right=["entry", "minor units"])
        for one in events[:_UNAPPLIED_SHOWN]:
            amount = "" if one.amount is None else f"{one.amount}"
            shown.add_row(f"{one.index}", one.by, one.kind, one.id, one.debit_account, one.credit_account, amount)
        yield shown
