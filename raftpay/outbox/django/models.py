"""The outbox's tables. An application may read `Entry`, `Balance` and `Position`, and must write to none.

The outbox itself uses statements.py, which also describes the columns.
"""

from datetime import datetime

from django.db import models
from django.db.models import Index, Q, UniqueConstraint

from raftpay import to_datetime


class Entry(models.Model):
    """`name` is the id of a payment, and is never deleted. The other fields for queries are those of OutboxEntry."""

    number = models.BigAutoField(primary_key=True)
    key, kind, request_id, body, handler, data, state, result, error = (models.TextField() for _ in range(9))
    attempts, added_at, ledger_time = (models.BigIntegerField() for _ in range(3))
    is_blocking, is_missing = (models.BooleanField() for _ in range(2))
    due_at, answered_at, needs, sequence, behind, repeated_at, amount = (
        models.BigIntegerField(null=True) for _ in range(7)
    )
    lineage, as_paid, traceparent, name, digest = (models.TextField(null=True) for _ in range(5))

    class Meta:
        db_table = "raftpay_outbox"
        verbose_name_plural = "entries"
        constraints = (UniqueConstraint(name="raftpay_outbox_name", fields=["name"]),)
        indexes = (
            Index(name="raftpay_outbox_due", fields=["due_at"], condition=Q(due_at__isnull=False)),
            Index(name="raftpay_outbox_key", fields=["key", "number"], condition=Q(answered_at__isnull=True)),
            Index(name="raftpay_outbox_unnamed", fields=["request_id"], condition=Q(kind="request", name__isnull=True)),
            Index(name="raftpay_outbox_behind", fields=["behind"], condition=Q(behind__isnull=False)),
            Index(name="raftpay_outbox_review", fields=["number"], condition=Q(state="review")),
            Index(
                name="raftpay_outbox_prunable",
                fields=["answered_at"],
                condition=Q(answered_at__isnull=False, digest__isnull=True) & ~Q(state="review"),
            ),
            Index(name="raftpay_outbox_failing", fields=["number"], condition=Q(error__gt="")),
            Index(name="raftpay_outbox_missing", fields=["ledger_time", "number"], condition=Q(is_missing=True)),
        )

    def __str__(self) -> str:
        return f"{self.request_id} ({self.state})"

    @property
    def time(self) -> datetime | None:
        """`ledger_time` as a datetime, or None if the ledger has not carried the request out."""
        return to_datetime(self.ledger_time) if self.ledger_time else None


class Balance(models.Model):
    """An account with one of the prefixes in the outbox's option `balances`. The fields are those of AccountRecord."""

    id = models.TextField(primary_key=True)
    currency, status = (models.TextField() for _ in range(2))
    balance, debits_pending, credits_pending = (models.BigIntegerField() for _ in range(3))

    class Meta:
        db_table = "raftpay_balance"

    def __str__(self) -> str:
        return str(self.id)


class Position(models.Model):
    """The one row that says which instant of the ledger the balances show."""

    id = models.IntegerField(primary_key=True)
    prefixes, cursor = (models.TextField() for _ in range(2))
    ledger_time = models.BigIntegerField()

    class Meta:
        db_table = "raftpay_position"


class StateRow(models.Model):
    id = models.IntegerField(primary_key=True)
    version = models.IntegerField()
    ledger_id, lineage, compared_lineage, ancestry, pause, cursor, forks = (models.TextField() for _ in range(7))
    pruned_until = models.BigIntegerField()
    stalled, sender, decision, balances_error = (models.TextField(null=True) for _ in range(4))

    class Meta:
        db_table = "raftpay_state"


class SubscriptionRow(models.Model):
    pk = models.CompositePrimaryKey("handler", "kind")
    handler, kind = (models.TextField() for _ in range(2))
    added_at = models.BigIntegerField()

    class Meta:
        db_table = "raftpay_subscription"
