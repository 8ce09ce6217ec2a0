"""The system drill as a whole, and those of its checks that look at running parts. `make drill-system` runs it all."""

import json
from contextlib import closing

import pytest
from click.testing import CliRunner

from raftpay.errors import LocalClusterError
from raftpay_cli.root import root
from raftpay_lab.drills.load import LoadTarget
from raftpay_lab.drills.report import DrillLog
from raftpay_lab.drills.system import sites as sites_module
from raftpay_lab.drills.system.receiver import WebhookReceiver, serving
from raftpay_lab.drills.system.rehearsal import PaymentSystem, Rehearsal, is_accepted
from raftpay_lab.drills.system.shop import GatewayAnswer, Shop, classify_reply, order
from raftpay_lab.drills.system.sites import DrillSites


@pytest.mark.medium
def test_the_system_survives_a_lost_site_and_a_test_copy(full_drill, tmp_path):
    done = CliRunner().invoke(root, ["drill", "system", "site", "copy", "--seed=1", f"--out={tmp_path}", "--json"])

    report = json.loads(done.stdout)
    assert [one for one in report["findings"] if not one["is_good"]] == []
    assert (done.exit_code, [one["kind"] for one in report["strikes"]]) == (0, ["site", "copy"])
    assert report["lost"]["count"] > 0
    assert "raftpay standby promote --accept-loss" in next(tmp_path.glob("*/commands.log")).read_text()


def test_holds_go_on_at_the_standby_while_the_primary_is_cut_off(full_drill, tmp_path):
    done = CliRunner().invoke(root, ["drill", "system", "cutoff", f"--out={tmp_path}", "--json"])

    report = json.loads(done.stdout)
    assert [one for one in report["findings"] if not one["is_good"]] == []
    assert (done.exit_code, report["lost"]["count"]) == (0, 4)
    assert "Reading the old ledger in" in next(tmp_path.glob("*/commands.log")).read_text()


@pytest.fixture
def patient(monkeypatch):
    """Let payments take a minute to resume, which the default timeouts would still miss.

    On a busy machine the standby rightly counts the silence anew after a slow check of the target, even several times.
    `make drill-system` holds the drill to its own bound.
    """
    monkeypatch.setattr("raftpay_lab.drills.system.synchronous_failover._RESUMED_S_MAX", 51.0)


def drill_synchronous(folder, *options):
    words = ["drill", "system", "--unattended", "--synchronous", f"--out={folder}", "--json", *options]
    done = CliRunner().invoke(root, words)

    report = json.loads(done.stdout)
    assert [one for one in report["findings"] if not one["is_good"]] == []
    assert (done.exit_code, [one["kind"] for one in report["strikes"]]) == (0, ["site", "cutoff"])


def test_two_sites_are_lost_in_turn_and_no_payment_is(full_drill, patient, tmp_path):
    drill_synchronous(tmp_path)


def test_no_payment_is_lost_with_a_bucket_either(full_drill, patient, tmp_path, bucket):
    drill_synchronous(tmp_path, f"--bucket={bucket}")


def test_the_cutoff_is_not_combined_with_other_disasters():
    done = CliRunner().invoke(root, ["drill", "system", "site", "cutoff"])

    assert (done.exit_code, "cutoff runs alone" in done.stderr) == (2, True)


def test_a_site_that_never_started_fails_the_checks(full_drill, tmp_path, monkeypatch):
    monkeypatch.setitem(sites_module.wait_until.__kwdefaults__, "timeout_s", 0)
    (tmp_path / "clusters").mkdir()
    with closing(DrillSites(tmp_path / "clusters", webhook_url="", secret="")) as sites:
        site = sites.other = sites.live
        site.start("relay", "missing.toml")
        site.init("--cluster=drill")
        now = Rehearsal(
            PaymentSystem(sites, WebhookReceiver(), DrillLog("system", "")), Shop("a", LoadTarget([]), [], ""), 1
        )

        now.notice(site, "no_quorum")
        now.notice(site, "ledger_closed")
        now.check_calm()
        site.programs["relay"].wait()

        assert [one.is_good for one in now.findings] == [True, False, False]
        assert "`raftpay relay` at east" in sites.died()
        with pytest.raises(LocalClusterError, match="exited with 2"):
            site.run("standby promote")


def test_a_refused_token_surprises_the_shop_and_an_unsigned_webhook_is_refused():
    with serving(WebhookReceiver()) as url:
        port = int(url.rpartition(":")[2].strip("/"))
        shop = Shop("a", LoadTarget([]), [port], "token")

        shop.go_on(list(order("a-1", 101))[-1:])

        assert shop.surprises == ["a-1-capture was not made: 401 "]
        assert not is_accepted(port, "token")


@pytest.mark.parametrize(
    ("status", "body", "answer"),
    [
        (201, "{}", GatewayAnswer.MADE),
        (200, "<TxSts>RJCT</TxSts>", GatewayAnswer.REFUSED),
        (202, "<TxSts>PDNG</TxSts>", GatewayAnswer.AGAIN),
        (0, "ConnectionResetError()", GatewayAnswer.AGAIN),
        (504, '{"retry": "same_id"}', GatewayAnswer.AGAIN),
        (409, '{"retry": "new_id"}', GatewayAnswer.REFUSED),
        (409, '{"retry": "never", "code": "restored"}', GatewayAnswer.RESTORED),
        (422, '{"retry": "look_first"}', GatewayAnswer.SURPRISE),
    ],
)
def test_the_shop_follows_the_advice_of_a_reply(status, body, answer):
    assert classify_reply(status, body) is answer


def test_the_receiver_records_a_reconciled_payment_twice_unless_it_is_told_to_rewind():
    transfer = {
        "id": "t",
        "debit_account": "a",
        "credit_account": "b",
        "amount": "5",
        "currency": "EUR",
        "target_id": "",
    }
    lost = {"cursor": "0-2", "sequence": 2, "kind": "transfer.made", "transfer": transfer}
    rewound, again = {"cursor": "1-r", "sequence": 1, "kind": "ledger.rewound"}, lost | {"cursor": "1-2"}
    told, untold = WebhookReceiver(), WebhookReceiver()

    for event in (lost, lost, rewound, again, rewound):
        told.handle(event)
    for event in (lost, again):
        untold.handle(event)

    assert (len(told.bookings), len(untold.bookings)) == (1, 2)
