"""Every field of an account that can change survives a snapshot and a loss, and is in each record, view and table."""

import json

import msgspec
import pytest
from msgspec.structs import asdict

from raftpay.analytics.export import export, node_source, open_target
from raftpay.analytics.sql import run_sql
from raftpay.app.views import AccountView, ChangeView
from raftpay.core.history.archive import Archive
from raftpay.core.history.chain_reader import ChainReader
from raftpay.core.history.queries import SealedFiles
from raftpay.core.ledger.ledger import Ledger
from raftpay.core.ledger.notes import NoteKind
from raftpay.core.ledger.slices import run_slices
from raftpay.core.storage.disk import RealDisk
from raftpay.model import Account, AccountFlag, AccountRecord, Command, CreateAccounts, OperatorAction
from raftpay.model.protocol import AccountUpdate, OperateRequest
from raftpay.recovery.reconcile.events import events_since
from raftpay.server.writes.ledger_actions import check_action
from raftpay.server.writes.requests import build_command, check_single_request
from tests.analytics import ledgers
from tests.core.history.histories import STORE, run
from tests.recovery.reconcile.parted_ledgers import SIZES, Live, applied

OPENING = CreateAccounts([Account("ann", "EUR", flags=AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS, overdraft_limit=1)])
ACTIONS = [
    OperateRequest(OperatorAction.SET_OVERDRAFT_LIMIT, "ann", 500),
    AccountUpdate("ann", {"tier": "gold"}),
    OperateRequest(OperatorAction.FREEZE, "ann", reason="court order", id="f1"),
    OperateRequest(OperatorAction.FREEZE, "ann", only="debits", reason="Prüfung", id="f2"),
    OperateRequest(OperatorAction.UNFREEZE, "ann", only="credits", id="u1"),
]
# What the actions leave. An event or a row of `account_changes` has each of these under the same name.
CHANGED = {
    "overdraft_limit": 500,
    "metadata": {"tier": "gold"},
    "freeze_only": "debits",
    "freeze_reason": "court order; Prüfung",
}
AS_JSON = CHANGED | {"overdraft_limit": "500"}
FIXED = {"id", "currency", "code", "reference", "flags", "created_at", "by"}
BALANCES = {"debits_pending", "debits_posted", "credits_pending", "credits_posted"}


def commands():
    """The opening and the actions as log entries, and then enough further rows for them to be sealed."""
    fillers = [OperateRequest(OperatorAction.UNFREEZE, "bank", id=f"filler-{number}") for number in range(20)]
    opening = CreateAccounts([*OPENING.items, Account("bank", "EUR")], "eve")
    requests = [check_single_request(opening), *(check_action(action, "eve") for action in [*ACTIONS, *fillers])]
    return [build_command(ledgers.START + 10 * number, [request]) for number, request in enumerate(requests)]


def play(ledger, payloads):
    for payload in payloads:
        ledger.apply(msgspec.msgpack.decode(payload[1:], type=Command))
    return ledger


def changeable(fields):
    return {name: fields.get(name) for name in CHANGED}


def latest(changes):
    """Return the last value that these events or rows give for each field."""
    return {name: value for change in changes for name, value in changeable(change).items() if value}


def ann_in(ledger):
    return ledger.lookup_accounts(["ann"])[0]


def as_json(view):
    return msgspec.json.decode(msgspec.json.encode(view))


@pytest.fixture
def ledger():
    return play(Ledger(sizes=SIZES), commands())


def test_the_example_changes_every_field_that_can_change_in_every_way(ledger):
    opened = asdict(ann_in(play(Ledger(), commands()[:1])))
    differing = {name for name, value in asdict(ann_in(ledger)).items() if value != opened[name]}

    assert differing == set(AccountRecord.__struct_fields__) - FIXED - BALANCES == {*CHANGED, "status"}
    assert len({event.kind for event in events_since(ledger, 0) if event.account_id and not event.account}) == len(
        set(NoteKind) - {NoteKind.TRANSACTION}
    )


def test_the_record_and_its_view_have_every_field(ledger):
    assert changeable(asdict(ann_in(ledger))) == CHANGED
    assert changeable(as_json(AccountView.of(ann_in(ledger)))) == AS_JSON


def test_a_snapshot_keeps_every_field_and_the_times_of_the_freezes(ledger):
    loaded = Ledger(sizes=SIZES)

    loaded.load(ledger.snapshot().chunks())()

    assert ann_in(loaded) == ann_in(ledger)
    assert loaded.tables.accounts.freeze_state(0) == ledger.tables.accounts.freeze_state(0)


def test_the_events_and_their_views_have_every_field_and_the_opening_has_none(ledger):
    opening, *events = (event for event in events_since(ledger, 0) if event.account_id == "ann")
    views = [as_json(ChangeView.of(event)) for event in events]

    assert opening.account == ann_in(play(Ledger(), commands()[:1]))
    assert (latest(map(asdict, events)), latest(views)) == (CHANGED, AS_JSON)
    assert [view.get("freeze_id") for view in views] == [None, None, "f1", "f2", "u1"]


def test_reconcile_brings_back_every_field(ledger):
    new = play(Live(), commands()[:1])
    new.apply(Command(ledger.time + 1, []))

    refused, rest = applied(ledger, new)

    assert (refused, rest.count, ann_in(new)) == ([], 0, ann_in(ledger))


@pytest.mark.usefixtures("outside_programs")
def test_sealed_history_has_the_freezes_ids_and_sql_has_every_field(tmp_path):
    archive = Archive.open(RealDisk(tmp_path), "pay-1", STORE)
    ledger = Ledger(SealedFiles(archive), sizes=SIZES)
    for payload in commands():
        for segment in play(ledger, [payload]).segments():
            run(archive.seal(segment.rows()))
            ledger.drop_before(segment.number + 1)
    (note,) = run_slices(ledger.queries.freeze_notes([("ann", "f2")]))
    archive.close()

    def rows(source):
        query = f"SELECT overdraft_limit, metadata::TEXT, freeze_only, freeze_reason FROM {source}"
        found = run_sql(tmp_path, ChainReader(RealDisk(tmp_path), STORE).manifests("pay-1"), query).rows
        return [
            dict(zip(CHANGED, (limit, json.loads(text or "{}"), *freeze), strict=True))
            for limit, text, *freeze in found
        ]

    assert (ledger.tables.transfers.find("freeze ann f2"), note.request.reason) == (None, "Prüfung")
    assert rows("accounts WHERE id = 'ann'") == [CHANGED]
    assert latest(rows("account_changes WHERE account = 'ann' ORDER BY row")) == CHANGED


@pytest.mark.usefixtures("outside_programs")
def test_an_export_has_every_field(tmp_path):
    payloads = commands()
    last = 1 + len(payloads)
    path = ledgers.node(tmp_path / "n1", committed=last, last=last, commands=payloads)

    with node_source(path, None, ledgers.SIZES) as source:
        export(source, open_target(str(tmp_path / "out")))

    changes = ledgers.table(tmp_path / "out", "account_changes").sort_by("row").to_pylist()
    exported = latest(change for change in changes if change["account"] == "ann")
    assert exported | {"metadata": dict(exported["metadata"])} == CHANGED
