"""Declares the outbox's tables for SQLAlchemy, and remembers in which schema they are. statements.py describes them."""

from typing import Any, Final, NamedTuple

from sqlalchemy import BigInteger, Boolean, Column, Index, Integer, MetaData, Table, Text, text
from sqlalchemy.schema import conv

from raftpay.outbox.entries import OutboxError
from raftpay.outbox.statements import IS_PRUNABLE, IS_UNNAMED

_ENTRIES: Final = "raftpay_outbox"
# The table of entries that this process has declared last in each schema.
_declared: Final[dict[str | None, Table]] = {}


class OutboxTables(NamedTuple):
    """The tables that your queries may read. Only the outbox may write to them.

    entries: has the columns `name`, which is the id of a payment, `state`, `result`, `ledger_time` and `amount`.
    balances: has `id`, `currency`, `balance`, `debits_pending`, `credits_pending` and `status`.
    position: has one row, whose `ledger_time` and `cursor` say which instant of the ledger the balances show.
    """

    entries: Table
    balances: Table
    position: Table


def add_tables(metadata: MetaData) -> OutboxTables:
    """Declare the outbox's tables beside yours, so that `create_all` or Alembic makes them."""

    def index(name: str, *columns: str, where: str) -> Index:
        # A statement names this one, so no naming convention may change it.
        full_name = conv("raftpay_outbox_unnamed") if name == "unnamed" else f"raftpay_outbox_{name}"
        return Index(full_name, *columns, postgresql_where=text(where), sqlite_where=text(where))

    def required(kind: Any, *names: str) -> list[Column[Any]]:
        return [Column(name, kind, nullable=False) for name in names]

    _declared[metadata.schema] = Table(
        _ENTRIES,
        metadata,
        Column("number", BigInteger().with_variant(Integer, "sqlite"), primary_key=True),
        *required(Text, "key", "kind", "request_id", "body", "handler", "data", "state", "result", "error"),
        *required(BigInteger, "attempts", "added_at", "ledger_time"),
        *required(Boolean, "is_blocking", "is_missing"),
        *(
            Column(name, BigInteger)
            for name in ("due_at", "answered_at", "needs", "sequence", "behind", "repeated_at", "amount")
        ),
        *(Column(name, Text) for name in ("lineage", "as_paid", "traceparent", "name", "digest")),
        Index("raftpay_outbox_name", "name", unique=True),
        index("due", "due_at", where="due_at IS NOT NULL"),
        index("key", "key", "number", where="answered_at IS NULL"),
        index("unnamed", "request_id", where=IS_UNNAMED),
        index("behind", "behind", where="behind IS NOT NULL"),
        index("review", "number", where="state = 'review'"),
        index("prunable", "answered_at", where=IS_PRUNABLE),
        index("failing", "number", where="error > ''"),
        index("missing", "ledger_time", "number", where="is_missing"),
        sqlite_autoincrement=True,
    )
    Table(
        "raftpay_state",
        metadata,
        Column("id", Integer, primary_key=True, autoincrement=False),
        *required(Integer, "version"),
        *required(Text, "ledger_id", "lineage", "compared_lineage", "ancestry", "pause", "cursor", "forks"),
        *required(BigInteger, "pruned_until"),
        *(Column(name, Text) for name in ("stalled", "sender", "decision", "balances_error")),
    )
    Table(
        "raftpay_subscription",
        metadata,
        *(Column(name, Text, primary_key=True) for name in ("handler", "kind")),
        *required(BigInteger, "added_at"),
    )
    balances = Table(
        "raftpay_balance",
        metadata,
        Column("id", Text, primary_key=True),
        *required(Text, "currency", "status"),
        *required(BigInteger, "balance", "debits_pending", "credits_pending"),
    )
    position = Table(
        "raftpay_position",
        metadata,
        Column("id", Integer, primary_key=True, autoincrement=False),
        *required(Text, "prefixes", "cursor"),
        *required(BigInteger, "ledger_time"),
    )
    return OutboxTables(_declared[metadata.schema], balances, position)


def entries_table(metadata: MetaData | None) -> Table:
    """Return the table of entries in this MetaData, or else the one that this process has declared."""
    if metadata is not None:
        if (table := metadata.tables.get(".".join(filter(None, [metadata.schema, _ENTRIES])))) is None:
            raise OutboxError("metadata: it lacks the outbox's tables. Give it to `add_tables` first")
        return table
    if len(_declared) > 1:
        raise OutboxError(
            f"`add_tables` was called for the schemas {', '.join(map(repr, _declared))}. Say which of them this outbox "
            "uses, by its argument `metadata`"
        )
    # Only a migration may have declared the tables.
    return next(iter(_declared.values()), Table(_ENTRIES, MetaData()))
