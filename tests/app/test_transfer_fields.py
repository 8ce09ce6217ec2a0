"""Every field of `Transfer` can be given at each entrance, and comes back in each record and view."""

from datetime import date
from typing import get_type_hints

import msgspec
import pytest
from msgspec.structs import asdict

from raftpay.app.json_lines import item_in
from raftpay.app.requests import transfer_of
from raftpay.app.views import TransferView
from raftpay.core.ledger.row import LedgerRow
from raftpay.gateway.api.batches import BatchTransfer
from raftpay.gateway.api.transactions import Leg
from raftpay.gateway.api.transfers import Adjustment, NewHold, NewTransfer, Payout, Settlement
from raftpay.model import Transfer, TransferFlag, TransferRecord
from raftpay.model.change_feed import TransferColumns
from raftpay.model.lost_requests import as_sent
from raftpay.model.types import TransferDetails
from raftpay_cli.payments.transfer import create

# No two values are equal, so that a mix-up of two fields shows.
FULL = Transfer(
    id="t1",
    debit_account="ann",
    credit_account="bob",
    amount=1234,
    code=7,
    flags=TransferFlag.FORCED.value,
    reference="rent",
    currency="EUR",
    target_id="t0",
    timeout_s=60,
    timestamp=1_000_000_000,
    metadata={"order": "17"},
    value_date=date(2026, 1, 31),
)
RECORD = {"pending_status": "", **asdict(FULL)}
AS_JSON = msgspec.to_builtins(asdict(FULL)) | {"amount": "1234", "flags": ["forced"]}

# HTTP takes no imports, which alone have a timestamp. The path or a header has the id, and the path has any target.
_NOT_IN_BODY = {"timestamp", "id", "target_id"}
_FROM_TARGET = {"debit_account", "credit_account", "currency", "code"}
# Each struct is listed with the fields that it lacks on purpose, or has under another name.
LEFT_OUT = {
    BatchTransfer: {"timestamp"},
    Leg: {"timestamp"},
    NewHold: _NOT_IN_BODY,
    NewTransfer: _NOT_IN_BODY | {"timeout_s"},
    Payout: _NOT_IN_BODY | {"timeout_s", "debit_account", "amount"},
    Settlement: _NOT_IN_BODY | _FROM_TARGET | {"timeout_s"},
    Adjustment: _NOT_IN_BODY | _FROM_TARGET | {"amount", "flags", "value_date"},
    LedgerRow: {"debit_account", "credit_account", "currency"},
    TransferDetails: {
        "id",
        "debit_account",
        "credit_account",
        "amount",
        "flags",
        "target_id",
        "timeout_s",
        "timestamp",
    },
    TransferRecord: set(),
    TransferColumns: set(),
    TransferView: {"timestamp"},
}


def lacking(names):
    return set(Transfer.__struct_fields__).difference(names)


def test_the_example_has_a_value_in_every_field():
    assert not lacking(name for name, value in asdict(FULL).items() if value)


@pytest.mark.parametrize("struct", LEFT_OUT, ids=lambda struct: struct.__name__)
def test_a_body_row_record_or_view_lacks_no_field(struct):
    assert lacking(get_type_hints(struct)) == LEFT_OUT[struct]


def test_the_command_line_has_an_option_for_each_field():
    in_other_words = {"id", "debit_account", "credit_account", "amount", "flags", "target_id"}

    assert lacking(option.name for option in create.params) == in_other_words | {"timestamp"}


def test_json_lines_keep_every_field():
    fields = {"amount_minor": 1234} | {key: value for key, value in AS_JSON.items() if key != "amount"}

    assert item_in(msgspec.json.encode({"transfer": fields}).decode()) == FULL


def test_an_http_body_passes_on_every_field():
    body = msgspec.convert({name: value for name, value in AS_JSON.items() if name != "timestamp"}, BatchTransfer)

    assert transfer_of(body.fields(timestamp=FULL.timestamp)) == FULL


@pytest.mark.parametrize("name", NewTransfer.__struct_fields__)
def test_the_body_of_a_single_transfer_passes_on_each_field(name):
    body = msgspec.convert(
        {key: AS_JSON[key] for key in ("debit_account", "credit_account", "amount", name)}, NewTransfer
    )

    assert msgspec.json.encode(body.transfer("t1")) == msgspec.json.encode(transfer_of(body.fields(id="t1")))


def test_the_view_shows_every_field():
    shown = msgspec.json.decode(msgspec.json.encode(TransferView.of(TransferRecord(**RECORD))))

    assert shown.pop("time").startswith("1970-01-01T00:00:01")
    assert {name: shown.get(name) for name in AS_JSON} == AS_JSON | {"timestamp": None}


def test_reconcile_sends_every_field_again_but_the_time():
    assert asdict(as_sent(TransferRecord(**RECORD))) == asdict(FULL) | {"timestamp": 0}
