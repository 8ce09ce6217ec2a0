"""Values that are derived, kept, and derived again by a later release. A changed literal here is a broken promise."""

import io

import pytest

from raftpay.config import parse, render_local
from raftpay.model.protocol import LedgerClock
from raftpay.payment_files.iso20022.message import IsoMessage
from raftpay.payment_files.register import run_hash
from raftpay.recovery.backup.keys import BackupKeys
from raftpay.recovery.backup.stores.store import FolderStore
from raftpay.recovery.backup.takeover_records import SuccessorRecord
from raftpay.recovery.failover.arming import ArmingState
from raftpay.recovery.failover.host_restore import HostRestore
from raftpay.relay.endpoints import Nats, Webhook
from raftpay.relay.events import RelayEvent
from raftpay.relay.webhook import WebhookSender
from raftpay.server.operations import relay_positions
from raftpay.server.writes.ownership_marks import _mark_id
from tests.payment_files.iso20022.messages import Payment, pain001


@pytest.mark.parametrize(
    ("name", "stored"),
    [
        ("2026-12", "80ec349b84e4e448fd9302be1f279abb"),
        ("2026/12", "a8f2c7f76e8537ae3a7ee6d86a133e56"),
        ("The wages of December 2026, second try", "b48f12a07dc101e00aaf779e138b8f7f"),
        ("M\xe4rz\xa02026", "d31de5a22b5d9b026b1af31f03c13137"),
        ("Bonus \U0001fa77", "eadc31b4aa65d07f9baf4571c5797b79"),
        ("a\u200db\n", "e099fde6aa072ede722ee9b511c5af09"),
    ],
)
def test_the_hash_of_a_run_name(name, stored):
    assert run_hash(name) == stored


def test_the_content_of_an_iso_message():
    message = IsoMessage(LedgerClock(1_800_000_000 * 10**9, 0))
    data = pain001(Payment("E1"), Payment("E2", amount="2.50", text="rent"))

    claims = [payment.target_id for payment, _ in message.read(io.BytesIO(data))]

    assert claims == [
        "iso:DE89370400440532013000:30b48eb4c1cb81ed:39179076",
        "iso:DE89370400440532013000:f150b5c09551d84c:55692292",
    ]
    assert message.content == "a4bffa42a82da8535c71d18b3641d352"
    assert message.order_record_id == "iso:DE89370400440532013000:5b139437f9247cf3"


def test_the_key_of_a_relays_position():
    webhook = Webhook(url="https://me:secret@shop.example/hook", after="end", kinds=("b.*", "a.*"), secret_file="s")
    nats = Nats(url="nats://bus.example:4222", after="end", subject="money")

    assert webhook.target == "823695b6def9"
    assert nats.target == "86afde531372"
    assert relay_positions._key("relay-1", "shop", "0a1b") == "relay/relay-1/shop/0a1b"


def test_the_webhook_id_of_a_batch(tmp_path):
    (tmp_path / "secret").write_text("whsec_" + "A" * 44)
    sender = WebhookSender(Webhook(url="http://127.0.0.1/hook", after="end", secret_file="secret", batch=9), tmp_path)
    events = [RelayEvent(f"ab-{number}-2", "transfer.made", 1, b"{}") for number in (1, 2)]

    _, headers = sender._signed(events, [event.body for event in events])

    assert headers["webhook-id"] == "batch-70cb087f4ffdeb5abbce9aa09308d471"


def test_the_seal_of_a_standbys_arming():
    state = ArmingState(standby=7, origin=5, silence_s=30, admits=True, by="ann", evidence="silent")

    assert (
        state.sealed(BackupKeys(identity="the text of an identity")).seal
        == "9fcf8a18a0157a04ec80695c085f8a80f9391d7eff640096feb5c4bb8635a116"
    )


@pytest.mark.parametrize(
    ("folder_identity", "stored"),
    [("", ["f36f4e81bdc62713", "bb2e18515f45ba53"]), ("2/17", ["adee68a72960e175", "a1b2b0b42d472602"])],
)
def test_the_place_in_the_marker_of_a_synchronous_backup(tmp_path, folder_identity, stored):
    class Store(FolderStore):
        def folder_identity(self, folder):
            return folder_identity

        def endpoint_host(self):
            return "store.example"

    record = SuccessorRecord(Store(tmp_path), "pay", 255)

    assert [record.leader_place("s3://bucket/pay/"), record.successor_place("s3://bucket/pay/")] == stored


def test_the_ids_of_ownership_marks():
    assert _mark_id("shop:", "hold-1", 1_800_000_000 * 10**9) == "raftpay:mark:1637a831867cf45d1f823b03eba3ae93"
    assert _mark_id(b"token hash") == "raftpay:mark:248d2bc28c6285b976913bdbaa8598f3"


def test_the_incarnation_that_a_restore_ticket_gives_the_first_node(tmp_path, monkeypatch):
    monkeypatch.setattr("secrets.randbits", lambda _: 0xABC)
    text = render_local(cluster_id="pay", ports=[(7001, 8001), (7002, 8002), (7003, 8003)])
    host = HostRestore(parse(text, tmp_path / "cluster.toml"), "n1", None, is_copy=False, point="--to-index 9")

    assert host.members(origin_id=5, index=9)["n1"].incarnation == 30981219393279499
