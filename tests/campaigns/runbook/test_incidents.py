"""Rehearses the procedures of docs/runbook.md for stopped payments, damaged nodes and wrong payments."""

import os
import re
import shutil
import subprocess
import sys
from contextlib import suppress
from itertools import count
from pathlib import Path

import pytest

from raftpay import Account
from raftpay.core.ledger.snapshot.window import WindowSizes
from raftpay.errors import ClientError
from raftpay_cli.exits import ExitCode
from tests.campaigns.runbook.deployment import (
    RAFTPAY,
    attempt,
    connect,
    lines_of,
    run,
    said,
    wait_for_status,
    wait_until,
)
from tests.campaigns.runbook.lazy_sites import (
    FREQUENT_SNAPSHOTS,
    X,
    add_filling,
    restore_without_history,
)
from tests.docs.manual import block

pytestmark = pytest.mark.long

WITH_A_BUG = """
import os, runpy
os.environ["RAFTPAY_PURE"] = "1"
from raftpay.core.ledger.ledger import Ledger

def apply(self, *given, right=Ledger.apply, **more):
    results = right(self, *given, **more)
    assert not any(self.lookup_transfers(["unlucky"]))
    return results

Ledger.apply = apply
runpy.run_module("raftpay_cli", run_name="__main__")
"""


def test_nodes_and_a_relay_return_and_a_payment_in_doubt_is_settled(site):
    payment = "raftpay transfer bank ann 3.00 --id doubtful"
    run("raftpay member lead n1")
    site.kill("n2", "n3", "relay")
    shutil.rmtree(site.folder / "relay")
    assert attempt(f"{payment} --deadline 3").exit_code in (ExitCode.NOT_COMMITTED, ExitCode.OUTCOME_UNKNOWN)
    wait_for_status("no_quorum", "Start the missing nodes")

    site.start("n2", "n3")
    site.start_relay()
    wait_until(lambda: attempt(payment).exit_code in (ExitCode.OK, ExitCode.DONE_BEFORE), "the payment is settled")

    site.check_books()
    assert site.receiver.ids == ["doubtful", "first", "last"]


def test_an_unreachable_target_comes_back_and_a_lost_one_is_replaced(site):
    site.cut_off_backup()
    site.kill(*site.names)
    site.start(*site.names)
    wait_for_status("payments_refused", "has not seen the backup target")
    site.bring_back_backup()
    site.pay("with-the-first-target")

    site.cut_off_backup()
    site.target = site.folder / "second-target"
    site.target.mkdir()
    site.edit("first-target", site.target.name)
    site.restart_in_turn()

    site.check_books()


def test_payments_resume_once_full_disks_have_room(make_site):
    unshare = ["unshare", "--mount", "--propagation", "private"]
    if os.geteuid() or subprocess.run([*unshare, "true"], check=False).returncode:
        pytest.skip("a small volume needs root")
    site = make_site()
    site.edit('data = "', 'data = "volume/')
    site.found(
        [*unshare, "sh", "-c", 'mkdir volume && mount -t tmpfs -o size=64m none volume && exec "$@"', "-", *RAFTPAY]
    )
    others = [Path(f"/proc/{site.processes[name].pid}/cwd/volume/other") for name in site.names]
    for file in others:
        with pytest.raises(OSError, match="No space"):
            file.write_bytes(bytes(64 << 20))
    with connect() as client, suppress(ClientError):
        for number in count():
            add_filling(client, number, deadline_s=15)
    wait_for_status("payments_refused", "full")
    run("raftpay transfer show first")

    for file in others:
        file.unlink()

    site.check_books()


def test_a_recovery_gets_past_an_entry_that_no_node_can_apply(make_site):
    site = make_site().found([sys.executable, "-c", WITH_A_BUG])
    assert attempt("raftpay --deadline 10 transfer bank ann 3.00 --id unlucky").exit_code != ExitCode.OK
    wait_until(lambda: any(site.processes[name].poll() for name in site.names), "a node stops")
    site.stop_old_cluster()

    plan = "raftpay recover plan n1-old n2-old n3-old"
    (to_index,) = re.findall(r"--to-index \d+", said(plan))
    assert "unlucky" in run(f"{plan} {to_index}")
    run("raftpay recover apply recovery-plan.json --identity backup.identity")
    site.start_and_open()
    site.repeat_and_waive()

    site.check_books()
    assert site.receiver.ids == ["first", "last"]


def test_history_arrives_once_the_nodes_can_read_the_backup(make_site):
    site = make_site(settings=FREQUENT_SNAPSHOTS).found()
    mount = restore_without_history(site)

    mount.symlink_to(site.target)
    for name in site.names:
        run(f"raftpay node ready --name {name}")
    site.repeat_and_waive()

    site.check_books()


def test_a_full_quota_is_traced_freed_and_raised(make_site):
    site = make_site(settings="[limits]\nopen_holds_max = 1\n").found()
    hold = "raftpay --certificate tls/app.token transfer bank ann 1.00 --pending --id"
    run(f"{hold} stale")
    assert "open_holds_max" in said(f"{hold} second")
    run("raftpay check")

    accounts, holds = map(run, lines_of(block("count-quota-use"), DIR=site.data("n1")))
    assert "operator" in accounts
    assert "app" in holds
    run("raftpay transfer --void stale --id void-stale")
    run(f"{hold} second")
    site.edit("open_holds_max = 1", "open_holds_max = 10")
    site.restart_in_turn()
    run(f"{hold} third")

    site.check_books()


def test_a_table_file_that_no_node_has_comes_from_a_test_copy(make_site):
    site = make_site(settings=FREQUENT_SNAPSHOTS).found()
    numbers = count()
    with connect() as client:
        # A node keeps an account's reference only in a table file.
        ids = [f"{X}{at}" for at in range(WindowSizes().group_accounts)]
        client.create_accounts([Account(id_, "XTS", reference=f"of {id_}") for id_ in ids])

        def has_tables():
            add_filling(client, next(numbers))
            return all(any(site.data(name).glob("tables/*")) for name in site.names)

        wait_until(has_tables, "all nodes have table files")
    site.wait_for_backup()
    site.pay("after-the-accounts")
    site.wait_for_receiver()
    damaged = [file for name in site.names for file in site.data(name).glob("tables/*")]
    for file in damaged:
        with file.open("r+b") as opened:
            opened.write(bytes(file.stat().st_size))
    lookup = f"raftpay --deadline 10 account show {X}30000"
    assert attempt(lookup).exit_code != ExitCode.OK
    wait_for_status("tables/")

    run(lines_of(block("make-test-copy"), URL=site.target.as_uri())[0])
    for file in damaged:
        shutil.copy(next(Path("test-copy").rglob(file.name)), file)

    wait_until(lambda: attempt(lookup).exit_code == ExitCode.OK, "the account is found")
    site.check_books()


def test_a_node_that_refuses_to_start_is_rebuilt(site):
    site.kill("n1")
    (site.data("n1") / "hard_state").write_bytes(b"damaged")
    site.start("n1")
    wait_until(site.processes["n1"].poll, "the node gives up")
    assert "raftpay node rebuild" in site.log("n1")

    run(f"raftpay node rebuild --name n1 --config {site.folder}/n1/cluster.toml")
    site.start("n1")
    run("raftpay node ready --name n1")
    run("raftpay check")

    site.check_books()


def test_a_wrong_payment_is_found_and_reversed(site):
    site.pay("wrong")
    run("raftpay transfer --reverse wrong 0.01 --id support")
    run("raftpay account freeze bank --only debits")
    run("raftpay check")
    period = {"2026-01-31T09:00Z": "2000-01-01T00:00Z", "2026-01-31T09:05Z": "2200-01-01T00:00Z"}

    (listing,) = lines_of(block("list-wrong-payments"), DIR=site.data("n1"), **period)
    listed = run(listing)
    assert ("wrong,operator" in listed, "support" in listed) == (True, False)
    run(*lines_of(block("reverse-payment"), ID="wrong"))
    run("raftpay account unfreeze bank")

    site.check_books()
    with connect() as client:
        assert client.lookup_accounts(["ann"])[0].balance == site.paid["first"] + site.paid["last"]
