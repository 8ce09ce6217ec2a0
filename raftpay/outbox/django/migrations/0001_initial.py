"""Creates the two tables of the outbox, in version 1."""

from django.db import migrations, models


class Migration(migrations.Migration):
    initial = True

    operations = [
        migrations.CreateModel(
            name="StateRow",
            fields=[
                ("id", models.IntegerField(primary_key=True, serialize=False)),
                ("version", models.IntegerField()),
                ("ledger_id", models.TextField()),
                ("lineage", models.TextField()),
                ("compared_lineage", models.TextField()),
                ("ancestry", models.TextField()),
                ("pause", models.TextField()),
                ("cursor", models.TextField()),
                ("forks", models.TextField()),
                ("pruned_until", models.BigIntegerField()),
            ],
            options={
                "db_table": "raftpay_state",
            },
        ),
        migrations.CreateModel(
            name="EntryRow",
            fields=[
                ("number", models.BigAutoField(primary_key=True, serialize=False)),
                ("key", models.TextField()),
                ("kind", models.TextField()),
                ("request_id", models.TextField()),
                ("body", models.TextField()),
                ("handler", models.TextField()),
                ("data", models.TextField()),
                ("state", models.TextField()),
                ("result", models.TextField()),
                ("error", models.TextField()),
                ("attempts", models.BigIntegerField()),
                ("added_at", models.BigIntegerField()),
                ("ledger_time", models.BigIntegerField()),
                ("is_blocking", models.BooleanField()),
                ("is_missing", models.BooleanField()),
                ("due_at", models.BigIntegerField(null=True)),
                ("answered_at", models.BigIntegerField(null=True)),
                ("needs", models.BigIntegerField(null=True)),
                ("sequence", models.BigIntegerField(null=True)),
                ("lineage", models.TextField(null=True)),
                ("as_paid", models.TextField(null=True)),
                ("traceparent", models.TextField(null=True)),
            ],
            options={
                "db_table": "raftpay_outbox",
                "indexes": [
                    models.Index(
                        condition=models.Q(("due_at__isnull", False)), fields=["due_at"], name="raftpay_outbox_due"
                    ),
                    models.Index(
                        condition=models.Q(("answered_at__isnull", True)),
                        fields=["key", "number"],
                        name="raftpay_outbox_key",
                    ),
                    models.Index(
                        condition=models.Q(("answered_at__isnull", False)),
                        fields=["answered_at"],
                        name="raftpay_outbox_answered",
                    ),
                    models.Index(
                        condition=models.Q(("error__gt", "")), fields=["number"], name="raftpay_outbox_failing"
                    ),
                    models.Index(
                        condition=models.Q(("is_missing", True)),
                        fields=["ledger_time", "number"],
                        name="raftpay_outbox_missing",
                    ),
                ],
            },
        ),
    ]
