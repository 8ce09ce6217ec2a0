"""Each recovery of the runbook, with real nodes, the operator's commands and a running outbox."""

import runpy
import shlex
import sys
import time
from contextlib import ExitStack, closing
from datetime import UTC, datetime
from types import SimpleNamespace

import pytest

from raftpay import Client, Transfer
from raftpay.outbox import Freeze, OutboxError
from tests.docs.manual import block
from tests.harness.tables import table
from tests.harness.waiting import wait_until
from tests.outbox.running_shop import ACCOUNTS, BANK, FLOAT, RunningShop
from tests.outbox.sites import Site, background_loop
from tests.server.cluster import backup_to

pytestmark = pytest.mark.usefixtures("in_process_nodes")

MISTAKE = Transfer("wire-17", FLOAT, "thief", 900)
LEFT_OUT = "left something out on purpose"


@pytest.fixture
def deploy(tmp_path, target, monkeypatch):
    """Return a function that starts a site and a shop, which has made one sale that every recovery keeps."""
    monkeypatch.setattr("raftpay.recovery.failover.takeover._SILENCE_S", 0.0)
    monkeypatch.setattr("raftpay.recovery.failover.standby._INTERVAL_S", 0.02)
    monkeypatch.setattr("raftpay.recovery.failover.fence._INTERVAL_S", 0.02)
    monkeypatch.setattr("raftpay.outbox.worker._CHECK_S", 0.1)
    monkeypatch.setattr("raftpay.server.operations.repeat_turns.GATHER_S", 0.3)
    with background_loop() as loop, ExitStack() as stack:

        def new_site(name, settings):
            site = Site(loop, tmp_path / name, target, settings)
            stack.callback(site.stop)
            return site

        def start(backup="", *, has_backup=True, has_standby=False, is_limited=False):
            settings = backup_to(target) + backup if has_backup else ""
            site = new_site("site", settings + ('[tls]\nclient = "operator"\n' if is_limited else ""))
            site.start(is_new=True)
            with site.client() as client:
                assert client.create_accounts(ACCOUNTS).are_ok
            options = {}
            if is_limited:
                options["certificate"] = token = site.config.tls.folder / "shop.token"
                site.run("access", "add", "shop", "--role=payer", "--accounts=shop:", "--output", token)
            addresses = site.addresses
            if has_standby:
                site.wait_for_backup()
                site.standby = new_site("standby", f'{settings}[standby]\nsource = "{site.url}"\n')
                site.standby.restore()
                site.standby.start()
                addresses = [*addresses, *site.standby.addresses]
            shop = stack.enter_context(closing(RunningShop(tmp_path / "shop.db", Client(addresses, **options))))
            shop.sell("kept")
            return site, shop

        yield start


def check(shop, site, **exceptions):
    with site.client() as client:
        shop.check(client, **exceptions)


def omissions(site):
    return [loss.omission for loss in site.losses()]


# Recoveries that lose nothing.


def replace_disk(site):
    site.replace_disk("n2")
    return site


def switch_over(site):
    site.standby.run("standby", "switch", "--yes")
    return site.standby


def restore(site, *options):
    site.stop_old_cluster()
    site.restore(*options)
    site.start_and_open()
    return site


@pytest.mark.long
@table(
    "options, recover",
    {
        "a replaced disk": ({}, replace_disk),
        "a switchover": ({"has_standby": True}, switch_over),
        "a synchronous backup": ({"backup": "lease_s = 3\nsynchronous = true\n"}, restore),
    },
)
def test_the_outbox_takes_no_notice_of_a_recovery_without_a_loss(deploy, caplog, options, recover):
    site, shop = deploy(**options)

    live = recover(site)

    check(shop, live)
    assert (live.losses(), shop.undone) == ([], set())
    assert "paused" not in caplog.text


# Recoveries that lose the last sale by accident. Each returns the live site and the ids of that sale.


def lose_backup_tail(site, shop):
    site.cut_off_backup()
    return shop.sell("lost")


def restore_stale_backup(site, shop):
    lost = lose_backup_tail(site, shop)
    return restore(site), lost


def restore_lazily(site, shop):
    lost = lose_backup_tail(site, shop)
    return restore(site, "--lazy"), lost


def restore_on_each_host(site, shop):
    lost = lose_backup_tail(site, shop)
    site.stop_old_cluster()
    site.restore_on_each_host()
    site.start_and_open()
    return site, lost


def recover_from_a_lagging_disk(site, shop):
    old = site.copy_disk("n3")
    lost = shop.sell("lost")
    site.stop_old_cluster()
    site.recover(old)
    site.start_and_open()
    return site, lost


def recover_from_snapshots(site, shop):
    copies = site.snapshot_volumes()
    lost = shop.sell("lost")
    site.stop_old_cluster()
    site.recover("--rolled-back", *copies)
    site.start_and_open()
    return site, lost


def recover_from_snapshots_that_ran(site, shop):
    copies = site.snapshot_volumes()
    lost = shop.sell("lost")
    shop.stop_worker()
    site.stop_old_cluster()
    site.start_from(copies)
    assert shop.outbox.wait(shop.add(Transfer("later", FLOAT, "supplier", 1)), 60).state == "done"
    site.recover("--rolled-back", *site.stop_old_cluster())
    site.start_and_open()
    shop.start_worker()
    return site, lost


def fail_over(site, shop):
    lost = lose_backup_tail(site, shop)
    site.stop()
    site.standby.run("standby", "promote", "--accept-loss")
    return site.standby, lost


def open_standby_without_target(site, shop):
    site.wait_for_backup()
    wait_until(lambda: site.standby.has("kept-out"))
    lost = lose_backup_tail(site, shop)
    site.stop()
    standby = site.standby
    standby.stop()
    standby.path.write_text(standby.path.read_text().partition("[backup]")[0])
    standby.founding_id = site.founding_id
    standby.start_and_open()
    return standby, lost


def long(*values):
    return pytest.param(*values, marks=pytest.mark.long, id=values[0].__name__)


@pytest.mark.parametrize(
    ("recover", "options"),
    [
        pytest.param(restore_stale_backup, {"is_limited": True}, id="restore_stale_backup"),
        long(restore_lazily, {}),
        long(restore_on_each_host, {}),
        long(recover_from_a_lagging_disk, {"has_backup": False}),
        long(recover_from_snapshots, {"has_backup": False}),
        long(recover_from_snapshots_that_ran, {"has_backup": False}),
        long(fail_over, {"has_standby": True}),
        long(open_standby_without_target, {"has_standby": True}),
    ],
)
def test_the_outbox_repeats_what_was_lost_by_accident_once_writes_are_admitted(deploy, recover, options):
    site, shop = deploy(**options)
    live, lost = recover(site, shop)
    shop.wait_for_pause("raftpay admit")
    # Sent before the repeats, this would take the money of the lost sale.
    shop.add(Transfer("too-late", "shop:lost", "supplier", 5))
    assert omissions(live) == ["none"]
    assert not live.has(lost[1])

    live.admit()

    check(shop, live, declined=["too-late"])
    assert shop.undone == set(lost[1:])


@pytest.mark.long
def test_a_lost_freeze_of_one_direction_is_repeated_and_lifts_no_other(deploy):
    site, shop = deploy()
    site.cut_off_backup()
    shop.pay(Freeze(FLOAT, only="debits", reason="review"), Freeze("supplier", only="credits"))
    restore(site)
    with site.client() as client:
        assert client.operate("freeze", "supplier", reason="court order")
    wait_until(lambda: shop.outbox.health().pause, "the outbox pauses")
    site.admit()

    wait_until(lambda: not shop.outbox.health().pause, "the outbox goes on")
    with site.client() as client:
        freezes = [(one.freeze_only, one.freeze_reason) for one in client.lookup_accounts([FLOAT, "supplier"])]
    assert freezes == [("debits", "review"), ("", "court order")]


@pytest.mark.long
def test_after_an_automatic_failover_nobody_has_to_do_anything(deploy):
    site, shop = deploy("lease_s = 3\n", has_standby=True)
    site.standby.run("standby", "arm", "--silence=20", "--admit")
    lost = lose_backup_tail(site, shop)

    site.stop()

    wait_until(lambda: site.standby.has(lost[-1]), "the outbox has repeated the sale", deadline_s=120)
    check(shop, site.standby)
    assert omissions(site.standby) == ["none"]


@pytest.mark.long
def test_the_sides_of_a_fork_are_merged(deploy):
    site, shop = deploy(has_backup=False)
    copies = site.snapshot_volumes()
    shop.sell("first")
    shop.stop_worker()
    first_side = site.stop_old_cluster()
    site.start_from(copies)
    assert shop.outbox.wait(shop.add(Transfer("second", FLOAT, "supplier", 1)), 60).state == "done"
    second_side = site.stop_old_cluster()
    shop.start_worker()

    site.recover("--rolled-back", first_side[0], *second_side[1:])
    site.start_and_open()
    site.admit()

    check(shop, site)


@pytest.mark.long
def test_nothing_is_repeated_that_reconcile_has_brought_back(deploy):
    site, shop = deploy()
    lose_backup_tail(site, shop)
    olds = site.stop_old_cluster()
    site.restore()
    site.start_and_open()

    assert site.reconcile(olds)["loss_state"] == "reconciled"
    site.admit()

    check(shop, site)


# Recoveries that undo a mistake. Each gets the time and the index of the last entry before it.


def restore_on_hosts_to(site, point):
    site.stop_old_cluster()
    site.restore_on_each_host("--to-index", point.index)
    site.start_and_open()


def recover_to(site, point):
    site.recover(*site.stop_old_cluster(), "--to-index", point.index, ignores_backup=True)
    site.start_and_open()


def make_mistake(site, shop):
    """Pay the mistake and then make a good sale, both of which the backup has. Return the point before them."""
    point = SimpleNamespace(index=site.last_index, time=datetime.now(UTC).isoformat())
    shop.pay(MISTAKE)
    point.lost = [MISTAKE.id, *shop.sell("good")]
    site.wait_for_backup()
    return point


@pytest.mark.long
@table(
    "go_back, give_up",
    {
        "before an id": (lambda site, _: restore(site, "--before", MISTAKE.id), []),
        "to a time": (lambda site, point: restore(site, "--to-time", point.time), ["wire-*"]),
        "to an entry": (lambda site, point: restore(site, "--to-index", point.index), ["thief"]),
        "on each host": (restore_on_hosts_to, [MISTAKE.id]),
        "from the disks": (recover_to, [MISTAKE.id]),
    },
)
def test_after_a_chosen_point_the_outbox_repeats_nothing_until_a_person_decides(deploy, go_back, give_up):
    site, shop = deploy()
    point = make_mistake(site, shop)
    go_back(site, point)
    site.admit()

    shop.wait_for_pause(LEFT_OUT)
    assert omissions(site) == ["deliberate"]
    assert shop.missing() == point.lost
    with pytest.raises(OutboxError, match="wire-18 matches no entry"):
        shop.outbox.resolve_loss(give_up=["wire-18"])
    assert shop.outbox.resolve_loss(give_up=give_up) == ""

    check(shop, site, lost=[MISTAKE.id])
    assert MISTAKE.id in shop.undone - shop.booked


@pytest.mark.long
@pytest.mark.parametrize("is_limited", [False, True], ids=["all accounts", "a limited token"])
@pytest.mark.parametrize(
    "options", ["--mistake wire-17", "--mistake wire-*", "--mistake thief", "--skip wire-17 --remember"]
)
def test_what_reconcile_has_left_out_stays_out(deploy, is_limited, options):
    site, shop = deploy(is_limited=is_limited)
    site.cut_off_backup()
    shop.pay(MISTAKE)
    old = site.copy_disk("n3")
    lost = shop.sell("lost")
    restore(site)
    # This disk lacks the last sale, so the loss stays open.
    assert site.reconcile([old], *options.split())["loss_state"] == "open"
    site.admit()

    shop.wait_for_pause(LEFT_OUT)
    assert shop.missing() == [MISTAKE.id, *lost]
    assert shop.outbox.resolve_loss(give_up=[]) == ""

    check(shop, site, lost=[MISTAKE.id])


@pytest.mark.long
def test_a_skip_for_one_run_keeps_the_outbox_from_repeating(deploy):
    site, shop = deploy()
    site.cut_off_backup()
    shop.pay(MISTAKE)
    olds = site.stop_old_cluster()
    site.restore()
    site.start_and_open()
    site.reconcile(olds, "--skip", MISTAKE.id)
    site.admit()
    shop.wait_for_pause(LEFT_OUT)

    # The operator then finds that it is owed after all.
    site.reconcile(olds)

    check(shop, site)


@pytest.mark.long
def test_another_senders_mistake_does_not_stop_a_limited_outbox_and_is_not_shown_to_it(deploy):
    site, shop = deploy(is_limited=True)
    lose_backup_tail(site, shop)
    with site.client() as client:
        client.create_transfer(Transfer("secret", BANK, "thief", 1)).raise_for_refusal()
    olds = site.stop_old_cluster()
    site.restore()
    site.start_and_open()

    site.reconcile(olds, "--mistake=secret")
    site.admit()

    check(shop, site)
    assert [loss.mistakes for loss in site.losses()] == [("secret",)]
    for loss in (*shop.client.lineage().losses, *shop.client.status().losses):
        assert (loss.omission, loss.mistakes, loss.closed_by) == ("deliberate", (), "")


@pytest.mark.long
def test_after_a_waiver_the_outbox_repeats_only_when_asked(deploy):
    site, shop = deploy()
    _, lost = restore_stale_backup(site, shop)
    site.waive()
    site.admit()

    shop.wait_for_pause("has closed the loss")
    assert shop.missing() == lost
    assert shop.outbox.resolve_loss(give_up=[]) == ""

    check(shop, site)


# Two losses in a row.


@pytest.mark.long
def test_the_outbox_gets_over_a_second_loss_of_what_it_has_repeated(deploy):
    site, shop = deploy()
    restore_stale_backup(site, shop)
    site.cut_off_backup()
    site.admit()
    check(shop, site)

    restore(site)
    site.admit()

    check(shop, site)
    assert omissions(site) == ["unknown", "none"]


@pytest.mark.long
def test_a_second_loss_of_the_record_of_a_mistake_does_not_bring_the_mistake_back(deploy):
    site, shop = deploy()
    site.cut_off_backup()
    shop.pay(MISTAKE)
    lost = shop.sell("lost")
    olds = site.stop_old_cluster()
    site.restore()
    site.start_and_open()
    site.cut_off_backup()
    site.reconcile(olds, "--mistake", MISTAKE.id)

    restore(site)
    site.admit()

    shop.wait_for_pause("does not say whether")
    assert shop.missing() == [MISTAKE.id, *lost]
    assert shop.outbox.resolve_loss(give_up=[MISTAKE.id]) == ""
    check(shop, site, lost=[MISTAKE.id])


@pytest.mark.long
@pytest.mark.parametrize("has_noticed", [True, False], ids=["running", "stopped during the first"])
def test_a_second_restore_may_go_back_to_before_the_first_recovery(deploy, has_noticed):
    site, shop = deploy()
    first_id = site.founding_id
    point = make_mistake(site, shop)
    lost = lose_backup_tail(site, shop)
    if not has_noticed:
        shop.stop_worker()
    restore(site)
    site.admit()
    if has_noticed:
        check(shop, site)
        lost += shop.sell("later")
    site.wait_for_backup()

    restore(site, "--founding", f"{first_id:x}", "--to-index", point.index)
    site.admit()
    if not has_noticed:
        shop.start_worker()

    shop.wait_for_pause(LEFT_OUT)
    assert set(shop.missing()) >= {*point.lost, *lost}
    assert shop.outbox.resolve_loss(give_up=[MISTAKE.id]) == ""
    check(shop, site, lost=[MISTAKE.id])


# What a mistake takes with it.


@pytest.mark.long
@pytest.mark.parametrize("is_limited", [False, True], ids=["all accounts", "a limited token"])
def test_the_capture_of_a_mistaken_hold_and_the_refund_of_a_mistake_stay_out_too(deploy, is_limited):
    site, shop = deploy(is_limited=is_limited)
    shop.sell("own")
    point = site.last_index
    requests = [
        Transfer.hold("wire-hold", FLOAT, "thief", 9, timeout_s=3600),
        Transfer.capture("captured", "wire-hold"),
        Transfer("wire-own", FLOAT, "shop:own", 9),
        Transfer.refund("refunded", "wire-own"),
    ]
    for request in requests:
        assert shop.outbox.wait(shop.add(request), 60).state == "done"
    site.wait_for_backup()
    restore(site, "--to-index", point)
    site.reconcile([site.url], "--mistake=wire-*", codes=(0, 1))
    site.admit()
    shop.wait_for_pause(LEFT_OUT)

    assert shop.outbox.resolve_loss(give_up=[]) == ""

    check(shop, site, lost=[request.id for request in requests])


def test_an_operator_sees_the_pause_and_ends_it_as_the_runbook_says(deploy, monkeypatch, capsys):
    site, shop = deploy()
    monkeypatch.setitem(sys.modules, "main", SimpleNamespace(outbox=shop.outbox))

    def follow(text):
        _, _, module, *arguments = shlex.split(text)
        monkeypatch.setattr(sys, "argv", [module, *arguments])
        # The command closes its outbox, which is also the worker's here.
        shop.stop_worker()
        with pytest.raises(SystemExit) as ended:
            runpy.run_module(module, run_name="__main__")
        shop.start_worker()
        return ended.value.code, capsys.readouterr().out

    point = make_mistake(site, shop)
    restore(site, "--to-index", point.index)
    site.admit()
    shop.wait_for_pause(LEFT_OUT)

    code, said = follow(block("see-outbox-pause"))
    assert (code, "on purpose" in said) == (1, True)
    code, said = follow(block("list-missing-entries"))
    assert [line.split()[0] for line in said.splitlines()] == point.lost
    assert follow(block("resolve-outbox-loss"))[0] == 0

    check(shop, site, lost=[MISTAKE.id])
    assert follow(block("see-outbox-pause"))[0] == 0


def test_an_entry_that_has_waited_through_a_restore_is_not_put_off_and_asks_for_no_new_client(deploy):
    site, shop = deploy()
    shop.stop_worker()
    entry = shop.add(Transfer("waited", FLOAT, "supplier", 1))
    # Each attempt during the outage counts, and would make the next pause longer.
    shop._sql("UPDATE raftpay_outbox SET attempts = 20 WHERE request_id = 'waited'")
    site.wait_for_backup()
    restore(site)

    wait_until(lambda: shop.outbox.wait(entry, 1) and shop.outbox.health().pause, "the ledger refuses the entry")

    ((due_at, error),) = shop._sql("SELECT due_at, error FROM raftpay_outbox WHERE request_id = 'waited'")
    assert due_at <= time.time_ns() + 10**9
    assert "is sent when the outbox goes on" in error
    shop.start_worker()
    site.admit()
    check(shop, site)
