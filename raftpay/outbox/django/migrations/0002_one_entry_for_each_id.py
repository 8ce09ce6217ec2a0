"""Brings the tables of the outbox to version 2. The outbox itself names the rows of version 1 (names.py)."""

from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [
        ("raftpay", "0001_initial"),
    ]

    operations = [
        migrations.RenameModel(old_name="EntryRow", new_name="Entry"),
        migrations.AlterModelOptions(name="entry", options={"verbose_name_plural": "entries"}),
        migrations.CreateModel(
            name="Balance",
            fields=[
                ("id", models.TextField(primary_key=True, serialize=False)),
                ("currency", models.TextField()),
                ("status", models.TextField()),
                ("balance", models.BigIntegerField()),
                ("debits_pending", models.BigIntegerField()),
                ("credits_pending", models.BigIntegerField()),
            ],
            options={"db_table": "raftpay_balance"},
        ),
        migrations.CreateModel(
            name="Position",
            fields=[
                ("id", models.IntegerField(primary_key=True, serialize=False)),
                ("prefixes", models.TextField()),
                ("cursor", models.TextField()),
                ("ledger_time", models.BigIntegerField()),
            ],
            options={"db_table": "raftpay_position"},
        ),
        migrations.AddField(model_name="staterow", name="balances_error", field=models.TextField(null=True)),
        migrations.AddField(model_name="entry", name="amount", field=models.BigIntegerField(null=True)),
        migrations.CreateModel(
            name="SubscriptionRow",
            fields=[
                (
                    "pk",
                    models.CompositePrimaryKey(
                        "handler", "kind", blank=True, editable=False, primary_key=True, serialize=False
                    ),
                ),
                ("handler", models.TextField()),
                ("kind", models.TextField()),
                ("added_at", models.BigIntegerField()),
            ],
            options={
                "db_table": "raftpay_subscription",
            },
        ),
        migrations.RemoveIndex(
            model_name="entry",
            name="raftpay_outbox_answered",
        ),
        migrations.AddField(
            model_name="entry",
            name="behind",
            field=models.BigIntegerField(null=True),
        ),
        migrations.AddField(
            model_name="entry",
            name="digest",
            field=models.TextField(null=True),
        ),
        migrations.AddField(
            model_name="entry",
            name="name",
            field=models.TextField(null=True),
        ),
        migrations.AddField(
            model_name="entry",
            name="repeated_at",
            field=models.BigIntegerField(null=True),
        ),
        migrations.AddField(
            model_name="staterow",
            name="decision",
            field=models.TextField(null=True),
        ),
        migrations.AddField(
            model_name="staterow",
            name="sender",
            field=models.TextField(null=True),
        ),
        migrations.AddField(
            model_name="staterow",
            name="stalled",
            field=models.TextField(null=True),
        ),
        migrations.AddIndex(
            model_name="entry",
            index=models.Index(
                condition=models.Q(("kind", "request"), ("name__isnull", True)),
                fields=["request_id"],
                name="raftpay_outbox_unnamed",
            ),
        ),
        migrations.AddIndex(
            model_name="entry",
            index=models.Index(
                condition=models.Q(("behind__isnull", False)), fields=["behind"], name="raftpay_outbox_behind"
            ),
        ),
        migrations.AddIndex(
            model_name="entry",
            index=models.Index(
                condition=models.Q(("state", "review")), fields=["number"], name="raftpay_outbox_review"
            ),
        ),
        migrations.AddIndex(
            model_name="entry",
            index=models.Index(
                condition=models.Q(
                    ("answered_at__isnull", False),
                    ("digest__isnull", True),
                    models.Q(("state", "review"), _negated=True),
                ),
                fields=["answered_at"],
                name="raftpay_outbox_prunable",
            ),
        ),
        migrations.AddConstraint(
            model_name="entry",
            constraint=models.UniqueConstraint(fields=("name",), name="raftpay_outbox_name"),
        ),
    ]
