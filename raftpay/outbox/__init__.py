"""Pays from an application's own SQL database: a request reaches the ledger if and only if its transaction commits.

Import `Outbox` or `AsyncOutbox` from `raftpay.outbox.sqlalchemy`, or `Outbox` from `raftpay.outbox.django`.

The logic is written once, as coroutines, and uses only the public client. A blocking outbox runs the same coroutines,
which then never suspend. An adapter only begins transactions, runs statements, and declares the tables.

Begin with api.py, which has the public methods. statements.py describes the tables, and names.py gives each id one
entry. `wait` is in waiting.py and the worker in worker.py; both pass entries to sending.py, and that passes the answers
to recording.py. events.py turns the ledger's events into entries, balances.py keeps the table of balances, and
recovery.py deals with a loss.
"""

from raftpay.outbox.api import OutboxOptions
from raftpay.outbox.checking import CheckReport, Difference
from raftpay.outbox.entries import Freeze, Health, IdTaken, OutboxEntry, OutboxError, Request, State

__all__ = [
    "CheckReport",
    "Difference",
    "Freeze",
    "Health",
    "IdTaken",
    "OutboxEntry",
    "OutboxError",
    "OutboxOptions",
    "Request",
    "State",
]
