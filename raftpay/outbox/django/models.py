"""The outbox's tables, for migrations. The outbox itself uses statements.py, which also describes the columns."""

from django.db import models
from django.db.models import Index, Q, UniqueConstraint


class EntryRow(models.Model):
    number = models.BigAutoField(primary_key=True)
    key, kind, request_id, body, handler, data, state, result, error = (models.TextField() for _ in range(9))
    attempts, added_at, ledger_time = (models.BigIntegerField() for _ in range(3))
    is_blocking, is_missing = (models.BooleanField() for _ in range(2))
    due_at, answered_at, needs, sequence, behind, repeated_at = (models.BigIntegerField(null=True) for _ in range(6))
    lineage, as_paid, traceparent, name, digest = (models.TextField(null=True) for _ in range(5))

    class Meta:
        db_table = "raftpay_outbox"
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


class StateRow(models.Model):
    id = models.IntegerField(primary_key=True)
    version = models.IntegerField()
    ledger_id, lineage, compared_lineage, ancestry, pause, cursor, forks = (models.TextField() for _ in range(7))
    pruned_until = models.BigIntegerField()
    stalled, sender, decision = (models.TextField(null=True) for _ in range(3))

    class Meta:
        db_table = "raftpay_state"


class SubscriptionRow(models.Model):
    pk = models.CompositePrimaryKey("handler", "kind")
    handler, kind = (models.TextField() for _ in range(2))
    added_at = models.BigIntegerField()

    class Meta:
        db_table = "raftpay_subscription"
