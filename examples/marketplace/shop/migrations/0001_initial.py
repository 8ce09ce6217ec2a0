import django.db.models.deletion
from django.db import migrations, models


class Migration(migrations.Migration):
    initial = True

    dependencies = [
        ("raftpay", "0002_one_entry_for_each_id"),
    ]

    operations = [
        migrations.CreateModel(
            name="Buyer",
            fields=[
                ("id", models.CharField(primary_key=True, serialize=False)),
                (
                    "account",
                    models.OneToOneField(
                        db_constraint=False,
                        null=True,
                        on_delete=django.db.models.deletion.DO_NOTHING,
                        related_name="+",
                        to="raftpay.balance",
                    ),
                ),
            ],
        ),
        migrations.CreateModel(
            name="Payout",
            fields=[
                (
                    "entry",
                    models.OneToOneField(
                        on_delete=django.db.models.deletion.PROTECT,
                        primary_key=True,
                        related_name="+",
                        serialize=False,
                        to="raftpay.entry",
                        to_field="name",
                    ),
                ),
            ],
            options={
                "abstract": False,
            },
        ),
        migrations.CreateModel(
            name="Subscription",
            fields=[
                (
                    "buyer",
                    models.OneToOneField(
                        on_delete=django.db.models.deletion.PROTECT, primary_key=True, serialize=False, to="shop.buyer"
                    ),
                ),
                ("net", models.BigIntegerField()),
            ],
        ),
        migrations.CreateModel(
            name="CardEvent",
            fields=[
                (
                    "entry",
                    models.OneToOneField(
                        on_delete=django.db.models.deletion.PROTECT,
                        primary_key=True,
                        related_name="+",
                        serialize=False,
                        to="raftpay.entry",
                        to_field="name",
                    ),
                ),
                ("change", models.BigIntegerField()),
                ("buyer", models.ForeignKey(on_delete=django.db.models.deletion.PROTECT, to="shop.buyer")),
            ],
            options={
                "abstract": False,
            },
        ),
        migrations.CreateModel(
            name="Invoice",
            fields=[
                (
                    "entry",
                    models.OneToOneField(
                        on_delete=django.db.models.deletion.PROTECT,
                        primary_key=True,
                        related_name="+",
                        serialize=False,
                        to="raftpay.entry",
                        to_field="name",
                    ),
                ),
                ("month", models.DateField()),
                ("net", models.BigIntegerField()),
                ("vat", models.BigIntegerField()),
                ("buyer", models.ForeignKey(on_delete=django.db.models.deletion.PROTECT, to="shop.buyer")),
            ],
            options={
                "abstract": False,
            },
        ),
        migrations.CreateModel(
            name="Order",
            fields=[
                (
                    "entry",
                    models.OneToOneField(
                        on_delete=django.db.models.deletion.PROTECT,
                        primary_key=True,
                        related_name="+",
                        serialize=False,
                        to="raftpay.entry",
                        to_field="name",
                    ),
                ),
                ("products", models.JSONField()),
                ("buyer", models.ForeignKey(on_delete=django.db.models.deletion.PROTECT, to="shop.buyer")),
            ],
            options={
                "abstract": False,
            },
        ),
        migrations.CreateModel(
            name="BankEvent",
            fields=[
                (
                    "entry",
                    models.OneToOneField(
                        on_delete=django.db.models.deletion.PROTECT,
                        primary_key=True,
                        related_name="+",
                        serialize=False,
                        to="raftpay.entry",
                        to_field="name",
                    ),
                ),
                ("is_return", models.BooleanField()),
                ("payout", models.ForeignKey(on_delete=django.db.models.deletion.PROTECT, to="shop.payout")),
            ],
            options={
                "abstract": False,
            },
        ),
        migrations.CreateModel(
            name="Seller",
            fields=[
                ("id", models.CharField(primary_key=True, serialize=False)),
                ("country", models.CharField(db_index=True)),
                ("fee_bps", models.IntegerField(default=1000)),
                (
                    "account",
                    models.OneToOneField(
                        db_constraint=False,
                        null=True,
                        on_delete=django.db.models.deletion.DO_NOTHING,
                        related_name="+",
                        to="raftpay.balance",
                    ),
                ),
                (
                    "escrow",
                    models.OneToOneField(
                        db_constraint=False,
                        null=True,
                        on_delete=django.db.models.deletion.DO_NOTHING,
                        related_name="+",
                        to="raftpay.balance",
                    ),
                ),
            ],
        ),
        migrations.CreateModel(
            name="Product",
            fields=[
                ("id", models.BigAutoField(auto_created=True, primary_key=True, serialize=False, verbose_name="ID")),
                ("net", models.BigIntegerField()),
                ("vat_bps", models.IntegerField()),
                ("seller", models.ForeignKey(on_delete=django.db.models.deletion.PROTECT, to="shop.seller")),
            ],
        ),
        migrations.AddField(
            model_name="payout",
            name="seller",
            field=models.ForeignKey(on_delete=django.db.models.deletion.PROTECT, to="shop.seller"),
        ),
        migrations.CreateModel(
            name="Shipment",
            fields=[
                ("seller_part", models.BigIntegerField()),
                ("fee_part", models.BigIntegerField()),
                ("vat_part", models.BigIntegerField()),
                ("id", models.CharField(primary_key=True, serialize=False)),
                ("gross", models.BigIntegerField()),
                ("order", models.ForeignKey(on_delete=django.db.models.deletion.PROTECT, to="shop.order")),
                ("seller", models.ForeignKey(on_delete=django.db.models.deletion.PROTECT, to="shop.seller")),
            ],
            options={
                "abstract": False,
            },
        ),
        migrations.CreateModel(
            name="Release",
            fields=[
                (
                    "entry",
                    models.OneToOneField(
                        on_delete=django.db.models.deletion.PROTECT,
                        primary_key=True,
                        related_name="+",
                        serialize=False,
                        to="raftpay.entry",
                        to_field="name",
                    ),
                ),
                ("seller_part", models.BigIntegerField()),
                ("fee_part", models.BigIntegerField()),
                ("vat_part", models.BigIntegerField()),
                ("shipment", models.OneToOneField(on_delete=django.db.models.deletion.PROTECT, to="shop.shipment")),
            ],
            options={
                "abstract": False,
            },
        ),
        migrations.CreateModel(
            name="Refund",
            fields=[
                (
                    "entry",
                    models.OneToOneField(
                        on_delete=django.db.models.deletion.PROTECT,
                        primary_key=True,
                        related_name="+",
                        serialize=False,
                        to="raftpay.entry",
                        to_field="name",
                    ),
                ),
                ("seller_part", models.BigIntegerField()),
                ("fee_part", models.BigIntegerField()),
                ("vat_part", models.BigIntegerField()),
                ("amount", models.BigIntegerField()),
                ("is_late", models.BooleanField()),
                ("shipment", models.ForeignKey(on_delete=django.db.models.deletion.PROTECT, to="shop.shipment")),
            ],
            options={
                "abstract": False,
            },
        ),
    ]
