"""The Django marketplace in examples/marketplace agrees with the ledger, also after kills and after a loss.

RAFTPAY_KILL_SECONDS makes the kills go on for longer.
"""

import json
import os
import random
import re
import shutil
import subprocess
import sys
import time
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

import psycopg
import pytest

from raftpay import Client
from raftpay.local.ports import free_ports
from tests.docs.manual import block
from tests.examples.marketplace_audit import audit
from tests.harness.waiting import wait_until
from tests.outbox.postgres import new_database, running_postgres
from tests.outbox.sites import Site, background_loop
from tests.server.cluster import backup_to

pytestmark = [pytest.mark.medium, pytest.mark.usefixtures("outside_programs")]

MARKETPLACE = Path(__file__).resolve().parents[2] / "examples" / "marketplace"
ROLES = ("worker", "worker", "caller", "caller", "jobs", "checker")
LIMIT_S = 120
WITHOUT_POSTGRES = {name: value for name, value in os.environ.items() if not name.startswith("PG")}


@pytest.fixture(scope="module")
def postgres(outside_programs):
    with running_postgres("fsync = off") as server:
        yield server


def new_environment(postgres):
    return postgres.environment | {"PGDATABASE": new_database(postgres).rpartition("/")[2]}


class Market:
    """The running application. `roles` has the role of each process, by its id."""

    def __init__(self, parent, db, folder):
        self._parent = parent
        self._folder = folder
        self.db = db
        self.roles = {self._tell("start", role): role for role in ROLES}

    def _tell(self, *command):
        print(json.dumps(command), file=self._parent.stdin, flush=True)
        return json.loads(self._parent.stdout.readline())

    def kill(self, pid):
        assert self._tell("kill", pid), f"a {self.roles[pid]} has ended by itself"
        return self.roles.pop(pid)

    def restart(self, role):
        self.kill(random.choice([pid for pid in self.roles if self.roles[pid] == role]))
        self.roles[self._tell("start", role)] = role

    def logged(self, field=None):
        path = self._folder / "log.jsonl"
        lines = map(json.loads, path.read_text().split("\n")[:-1] if path.exists() else [])
        return [line for line in lines if field is None or field in line]

    def done(self):
        return [name for (name,) in self.db.execute("SELECT name FROM raftpay_outbox WHERE state = 'done'")]

    def wait_for_payments(self, number):
        wanted = len(self.done()) + number
        wait_until(lambda: len(self.done()) >= wanted, deadline_s=LIMIT_S)

    def wait_for_a_check_and_a_payout(self):
        earlier = len(self.logged("checked"))
        wait_until(lambda: len(self.logged("checked")) > earlier, deadline_s=LIMIT_S)
        wait_until(lambda: any(self._folder.glob("bank/*.json")), deadline_s=LIMIT_S)

    def finish_and_audit(self, client):
        for pid in list(self.roles):
            self.kill(pid)
        assert self._tell("finish") == {"wrong": {}, "is_healthy": True}
        assert [line for line in self.logged("checked") if line["checked"]] == []
        kinds = audit(client, self.db, self.logged(), self._folder / "bank")
        assert kinds.keys() == {"card", "order", "refund", "invoice", "payout"}
        print(f"{dict(kinds)}, {len(self.logged('checked'))} checks under load")  # noqa: T201 - for a longer run


@contextmanager
def running_market(postgres, config_path, folder):
    environment = new_environment(postgres) | {
        "RAFTPAY_CONFIG": str(config_path),
        "DJANGO_SETTINGS_MODULE": "market.settings",
        "PYTHONPATH": os.pathsep.join(filter(None, [str(MARKETPLACE), os.environ.get("PYTHONPATH")])),
    }
    command = [sys.executable, Path(__file__).with_name("marketplace_processes.py")]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    url = postgres.url(environment["PGDATABASE"]).replace("+psycopg", "")
    with (
        subprocess.Popen(command, cwd=folder, env=environment, **pipes) as parent,
        closing(psycopg.connect(url, autocommit=True)) as db,
    ):
        yield Market(parent, db, folder)


def run(*command, cwd, env=WITHOUT_POSTGRES):
    done = subprocess.run(command, cwd=cwd, env=env, capture_output=True, text=True, timeout=300)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout + done.stderr


@pytest.mark.long
@pytest.mark.parametrize("database", ["sqlite", "postgres"])
def test_the_marketplace_passes_its_own_tests_without_a_cluster(database, request, tmp_path):
    environment = WITHOUT_POSTGRES if database == "sqlite" else new_environment(request.getfixturevalue("postgres"))

    assert "Ran 19 tests" in run(
        sys.executable, MARKETPLACE / "manage.py", "test", "shop", cwd=tmp_path, env=environment
    )


@pytest.mark.long
def test_the_migration_has_all_models(tmp_path):
    run(sys.executable, MARKETPLACE / "manage.py", "makemigrations", "shop", "--check", cwd=tmp_path)


@pytest.mark.long
def test_the_commands_of_its_readme_work_on_sqlite(tmp_path):
    leftovers = shutil.ignore_patterns("bank", "market.sqlite3", "raftpay-data")
    folder = shutil.copytree(MARKETPLACE, tmp_path / "marketplace", ignore=leftovers)
    script = 'trap "set +e; kill \\$(jobs -p); raftpay down" EXIT\n' + block(
        "marketplace", ("8000", str(free_ports(1)[0]))
    )
    environment = WITHOUT_POSTGRES | {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}", "no_proxy": "*"}

    printed = run("bash", "-ec", script, cwd=folder, env=environment)

    assert printed.count('"state": "done"') == 3
    assert "The books agree." in printed
    assert "Traceback" not in printed


def test_the_marketplace_has_at_most_40_lines_of_glue(tmp_path):
    assert (
        0 < int(re.search(r"glue: (\d+)", run(sys.executable, MARKETPLACE / "ops" / "count.py", cwd=tmp_path))[1]) <= 40
    )


def test_the_audit_passes_after_kills_of_workers_callers_and_leaders(postgres, own_cluster, tmp_path):
    with running_market(postgres, own_cluster.config_path, tmp_path) as market:
        ends_s = time.monotonic() + float(os.environ.get("RAFTPAY_KILL_SECONDS", 0))
        while True:
            for role in ("caller", "worker", "jobs", "leader", "worker", "caller"):
                market.wait_for_payments(random.randint(10, 30))
                if role == "leader":
                    own_cluster.kill(leader := own_cluster.wait_leader())
                else:
                    market.restart(role)
            own_cluster.start_node(leader)
            if time.monotonic() > ends_s:
                break
        market.wait_for_a_check_and_a_payout()

        with Client(own_cluster.addresses, deadline_s=LIMIT_S) as client:
            market.finish_and_audit(client)


@pytest.mark.long
def test_the_audit_passes_after_a_stale_backup_is_restored(postgres, in_process_nodes, target, tmp_path, monkeypatch):
    monkeypatch.setattr("raftpay.recovery.failover.takeover._SILENCE_S", 0.0)
    monkeypatch.setattr("raftpay.recovery.failover.fence._INTERVAL_S", 0.02)
    monkeypatch.setattr("raftpay.server.operations.repeat_turns.GATHER_S", 0.3)
    with background_loop() as loop, ExitStack() as stack:
        site = Site(loop, tmp_path / "site", target, backup_to(target))
        stack.callback(site.stop)
        site.start(is_new=True)
        market = stack.enter_context(running_market(postgres, site.path, tmp_path))
        market.wait_for_payments(20)
        site.cut_off_backup()
        market.wait_for_payments(80)

        site.stop_old_cluster()
        site.restore()
        site.start_and_open()
        with site.client() as client:
            cards = [name for name in market.done() if name.startswith("card:")]
            assert None in client.lookup_transfers(cards), "the restore must have lost payments"
            site.admit()
            market.wait_for_payments(20)
            market.wait_for_a_check_and_a_payout()

            market.finish_and_audit(client)
