"""Tables of version 1 migrate with Django and with Alembic, while a real process of 0.14.0 still runs."""

import json
import os
import subprocess
import sys
from datetime import timedelta
from pathlib import Path

import pytest
import sqlalchemy as sa
from alembic.autogenerate import compare_metadata, produce_migrations, render_python_code
from alembic.migration import MigrationContext
from alembic.operations import Operations
from django.core.management import call_command

from raftpay import Account, Client, Transfer
from raftpay.outbox import IdTaken
from raftpay.outbox.sqlalchemy import add_tables
from tests.outbox.application import NotingApplication
from tests.outbox.postgres import new_database
from tests.releases.table import PRESENT, RELEASES, unpack

pytestmark = pytest.mark.medium


@pytest.fixture(scope="module")
def old_code(tmp_path_factory):
    return unpack(next(release for release in RELEASES if release.version == "0.14.0"), tmp_path_factory.mktemp("old"))


def migrate(app):
    if app.adapter == "django":
        call_command("migrate", database=app.alias, verbosity=0)
        return
    add_tables(metadata := sa.MetaData())
    with app.engine.begin() as connection:
        context = MigrationContext.configure(connection, opts={"include_name": lambda name, *_: name != "handled"})
        code = render_python_code(produce_migrations(context, metadata).upgrade_ops)
        exec(f"if True:\n    {code}", {"op": Operations(context), "sa": sa})
        assert compare_metadata(context, metadata) == []


@pytest.mark.parametrize("adapter", ["blocking", "django"])
@pytest.mark.parametrize("kind", ["sqlite", "postgres"])
def test_nothing_is_lost_or_handled_again(adapter, kind, old_code, cluster, tmp_path, request):
    url = new_database(request.getfixturevalue(kind)) if kind == "postgres" else f"sqlite:///{tmp_path}/db"
    prefix = f"v1-{adapter}-{kind}:"
    command = [
        sys.executable,
        Path(__file__).with_name("version_1.py"),
        adapter,
        url,
        ",".join(cluster.addresses),
        prefix,
    ]
    # The old code comes first, and the present folder adds only the package `tests`.
    environment = os.environ | old_code.environment
    environment["PYTHONPATH"] += os.pathsep + str(PRESENT.root)

    def start(**options):
        app = NotingApplication(adapter, url, lambda _: Client(cluster.addresses, deadline_s=60), **options)
        request.addfinalizer(app.close)
        return app

    def gift(id_, amount=1):
        return Transfer(prefix + id_, f"{prefix}bank", f"{prefix}shop", amount)

    with subprocess.Popen(command, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as old:
        assert old.stdout.readline() == "filled\n"
        migrate(app := start())
        before = app.handled()
        # No worker has named a row yet.
        assert [app.add(each).state for each in (gift("handled-twice"), Account(f"{prefix}shop", "EUR"))] == [
            "done"
        ] * 2
        with pytest.raises(IdTaken):
            app.add(gift("other-amount", 2))
        assert app.wait(app.outbox.get(f"{prefix}late")).state == "done"
        assert app.wait(app.add(gift("by-both"))).state == "done"
        states, error = json.loads(old.communicate("\n", timeout=120)[0])

    assert (states, "version 2" in error, "Upgrade raftpay" in error) == (["waiting"] * 2, True, True)
    assert sorted(call.removeprefix(prefix) for call in app.work()[len(before) :]) == [
        "by-both done",
        "by-old done",
        "late done",
        "needs-the-second done",
        "other-amount review",
        "other-data review",
        "waiting-twice done",
    ]
    assert app.client.lookup_accounts([f"{prefix}shop"])[0].balance == 8
    assert (app.health().waiting, app.sql("SELECT number FROM raftpay_outbox WHERE name IS NULL")) == (0, [])
    start(keep=timedelta(0)).work()
    assert app.sql("SELECT result FROM raftpay_outbox WHERE body > '' ORDER BY number") == [
        "added_twice",
        "exists_with_different_amount",
    ]
    assert app.add(gift("handled-twice")).state == "done"
