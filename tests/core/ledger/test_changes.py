"""The events of a ledger under random commands: the same for every reader, whenever and however it reads."""

from random import Random
from types import SimpleNamespace

import msgspec
import pytest

from raftpay.core.ledger.ledger import Ledger
from raftpay.core.ledger.slices import run_slices
from raftpay.core.ledger.snapshot.window import WindowSizes
from raftpay.core.replica.epochs import Epoch
from raftpay.errors import Rejected
from raftpay.model import (
    Account,
    AccountFlag,
    AccountsQuery,
    AuditEvent,
    Command,
    CreateAccounts,
    CreateTransactions,
    CreateTransfers,
    Operate,
    OperatorAction,
    Transaction,
    Transfer,
    TransferFlag,
)
from raftpay.model.protocol import ChangesRequest, Operations, PackedChangesRequest, PartedChangesRequest
from raftpay.server.queries.change_feed import changes_after
from raftpay_lab.sim.checks.mirror import LedgerMirror
from tests.core.ledger.change_pages import ACCOUNTS, page, read
from tests.core.ledger.random_commands import CommandMaker
from tests.core.ledger.real import Real
from tests.core.ledger.sealed_in_memory import SealedInMemory

OLD, NEW = 3, 4


def linked(items, flag):
    return [msgspec.structs.replace(item, flags=flag) for item in items[:-1]] + items[-1:]


# A reader of "shop:" sees only the start of some chains, and only the end of others.
LONG_CHAINS = [
    CreateAccounts(linked([Account(id_, "EUR") for id_ in ("shop:2", *"cdefgh")], AccountFlag.LINKED)),
    CreateAccounts(linked([Account(id_, "EUR") for id_ in (*"ijklmn", "shop:3")], AccountFlag.LINKED)),
    *(
        CreateTransfers(
            linked([Transfer(f"{name}{n}", "a", payee, 1) for n, payee in enumerate(payees)], TransferFlag.LINKED)
        )
        for name, payees in {"early": ["shop:1", *"bbbbbb"], "late": [*"bbbbbb", "shop:1"]}.items()
    ),
    CreateTransactions([Transaction("payroll", [Transfer("", "a", payee, 1) for payee in ("shop:1", *"bbbbbb")])]),
]


def is_old(request):
    events = getattr(request, "items", [])
    return isinstance(request, CreateAccounts | CreateTransfers | Operate) and not any(one.metadata for one in events)


@pytest.mark.parametrize("seed", range(12))
def test_a_live_reader_and_a_late_one_see_the_same_over_the_switch_and_sealing(seed):
    dice, maker, first = Random(seed), CommandMaker(has_long_batches=False), seed % 2 * (2**32 - 20)
    real, live = Real(WindowSizes(3, 7, first), sealed=SealedInMemory(first), version=OLD), []
    for step in range(60):
        real.version = OLD if step < seed * 5 else NEW
        command = maker.command(dice) if step else maker.first_command()
        requests = [one for one in command.requests if real.version == NEW or is_old(one)]
        real.ledger.apply(Command(command.time, requests), version=real.version)
        live += read(real.ledger, live[-1].cursor if live else "start", dice.choice((1, 5, 100)))
        real.seal(1)
        real.drop()
        maker.time, maker.next_expiry = real.time, real.ledger.next_expiry
        maker.created = [maker.sent[one.transfer.id] for one in live if one.transfer and one.transfer.id in maker.sent]
        maker.pending = [one for one in maker.created if one.flags & TransferFlag.PENDING]
    real.restore(b"".join(real.ledger.snapshot().chunks()))

    mirror = LedgerMirror()
    for change in live:
        mirror.add(change)
    mirror.check(real.ledger.list_accounts(AccountsQuery(limit=1000)).items)
    assert real.sealed.segments
    assert read(real.ledger) == live
    assert page(real.ledger, "end").cursor == live[-1].cursor
    for place in range(0, len(live), 7):
        assert page(real.ledger, live[place].cursor, 2).items[:2] == live[place + 1 : place + 3]


def read_in_parts(ledger, after, limit, prefix, cuts):
    """Read all events as a client does, from a node that is short of memory. Add the cursor of each cut to `cuts`."""
    memory = SimpleNamespace(is_short=True, expect_reply=lambda _: None)

    def fetch(cursor, part):
        request = PartedChangesRequest(cursor, limit, part=part)
        return run_slices(changes_after(ledger, request, Epoch(), 7, prefix, memory=memory))

    events = []
    while True:
        packed = fetch(after, "first")
        while packed.is_cut:
            cuts.append(packed.cursor)
            packed = packed.joined(fetch(packed.cursor, "rest"))
        events += packed.unpacked().items
        assert not (events and events[-1].is_linked)
        after = packed.cursor
        if packed.is_end:
            return events


@pytest.fixture
def tiny_parts(monkeypatch):
    monkeypatch.setattr("raftpay.core.ledger.query.changes._SHORT_PART_BYTES", 200)
    monkeypatch.setattr("raftpay.core.ledger.query.changes.SHORT_STEP_ROWS", 2)


@pytest.mark.usefixtures("tiny_parts")
@pytest.mark.parametrize("seed", range(6))
def test_pages_that_are_joined_from_parts_have_the_same_events(seed):
    dice, maker, cuts = Random(seed), CommandMaker(has_long_batches=False), []
    real = Real(WindowSizes(3, 7, 0), sealed=SealedInMemory(0), version=OLD)
    for step in range(80):
        real.version = OLD if step < seed * 8 else NEW
        command = maker.command(dice) if step else maker.first_command()
        requests = [one for one in command.requests if real.version == NEW or is_old(one)]
        real.ledger.apply(Command(command.time, requests), version=real.version)
        real.seal(1)
        real.drop()
        maker.time, maker.next_expiry = real.time, real.ledger.next_expiry
    real.ledger.apply(Command(real.time + 1, [ACCOUNTS, *LONG_CHAINS]))
    account_ids = [account.id for account in real.ledger.list_accounts(AccountsQuery(limit=5)).items]

    for prefix in ("", "shop:", *account_ids):
        whole = page(real.ledger, limit=2048, prefix=prefix)
        assert whole.is_end
        for limit in (1, 3, 1000):
            assert read_in_parts(real.ledger, "start", limit, prefix, cuts) == whole.items
    assert cuts


@pytest.mark.usefixtures("tiny_parts")
def test_an_old_chain_is_not_cut_because_its_last_row_may_place_an_opening_before_it():
    ledger, cuts = Ledger(), []
    imported = CreateAccounts([Account("old", "EUR", flags=AccountFlag.IMPORTED, timestamp=150)])
    chain = [Transfer(f"t{n}", "a", payee, 1) for n, payee in enumerate([*"bbbbb", "old"])]
    for time, request in enumerate([ACCOUNTS, imported, CreateTransfers(linked(chain, TransferFlag.LINKED))], 1):
        ledger.apply(Command(100 * time, [request]), version=OLD)

    assert read_in_parts(ledger, "start", 1000, "", cuts) == read(ledger)
    assert not cuts


def test_an_old_account_imported_with_an_early_time_moves_no_event_that_was_read():
    ledger = Ledger()
    ledger.apply(Command(100, [ACCOUNTS]), version=OLD)
    ledger.apply(Command(200, [CreateTransfers([Transfer("t", "a", "b", 1)])]), version=OLD)
    early = read(ledger)
    ledger.apply(
        Command(300, [CreateAccounts([Account("old", "EUR", flags=AccountFlag.IMPORTED, timestamp=150)])]), version=OLD
    )
    assert read(ledger) == early
    with pytest.raises(Rejected, match="first write") as refused:
        page(ledger, "end")

    ledger.apply(Command(400, [AuditEvent("eve", "freeze old", Operate(OperatorAction.FREEZE, "old"))]), version=OLD)

    later = [(one.kind, one.account_id, one.by) for one in read(ledger, early[-1].cursor)]
    assert (later[0], later[-1]) == (("account.opened", "old", ""), ("account.frozen", "old", "eve"))
    assert refused.value.code == "unsupported"


def test_a_page_has_a_whole_chain_and_a_token_only_its_part_of_a_transaction():
    ledger = Ledger()
    chain = [Transfer(f"t{n}", "a", "b", 1, flags=TransferFlag.LINKED if n < 299 else 0) for n in range(300)]
    sale = Transaction("sale", [Transfer("", "a", "shop:1", 9), Transfer("", "a", "b", 1)])
    ledger.apply(Command(1, [ACCOUNTS, CreateTransfers(chain), CreateTransactions([sale])]))

    assert len(page(ledger, limit=4).items) == 303
    _, leg, whole = page(ledger, prefix="shop:").items
    assert (whole.transaction.legs, list(whole.balances)) == ([leg.transfer], ["shop:1"])


@pytest.mark.parametrize(("version", "expected"), [(4, {}), (5, {"order": "17"})])
def test_a_refund_has_the_metadata_of_its_sale(version, expected):
    ledger, sale = Ledger(), Transaction("sale", [Transfer("", "a", "b", 1)], metadata={"order": "17"})

    ledger.apply(Command(1, [ACCOUNTS, CreateTransactions([sale, Transaction("r", reverses="sale")])]), version=version)

    assert read(ledger)[-1].transaction.metadata == expected


def test_many_openings_respect_chains_transfers_and_the_limits_of_a_page(monkeypatch):
    ledger = Ledger()
    flags = {99: AccountFlag.LINKED}
    accounts = [Account(f"n{n}", "EUR", flags=flags.get(n, 0), metadata={"k": "v"}) for n in range(200)]
    paid = CreateTransfers([Transfer("t", "n0", "n1", 1)])
    ledger.apply(Command(1000, [CreateAccounts(accounts[:150]), paid, CreateAccounts(accounts[150:])]))

    events = read(ledger)

    ids = [account.id for account in accounts]
    assert [event.account_id for event in events] == [*ids[:150], "", *ids[150:]]
    assert [event.account_id for event in events if event.is_linked] == ["n99"]
    assert page(ledger, limit=70).items == events[:70]
    assert page(ledger, limit=100).items == events[:101]
    monkeypatch.setattr("raftpay.core.ledger.query.changes.METADATA_PER_PAGE_MAX", 10 * len('{"k":"v"}'))
    assert page(ledger).items == events[:10]


def test_readers_at_different_places_get_the_same_balances_packed_or_not():
    ledger, dice, names = Ledger(), Random(1), ["a", "b", "shop:1"]
    flags = (0, 0, TransferFlag.PENDING)
    paid = [Transfer(f"t{n}", *dice.sample(names, 2), n + 1, flags=dice.choice(flags)) for n in range(1500)]
    ledger.apply(Command(1, [ACCOUNTS, CreateTransfers(paid[:700]), Operate(OperatorAction.UNFREEZE, "a")]))
    ledger.apply(Command(2000, [CreateAccounts([Account("late", "EUR")]), CreateTransfers(paid[700:])]))
    whole, mirror = read(ledger), LedgerMirror()
    for change in whole:
        mirror.add(change)

    for place in dice.sample(range(1300), 30):
        packed = run_slices(changes_after(ledger, PackedChangesRequest(whole[place].cursor, 200), Epoch(), 7))
        sent = Operations.packed_changes.reply_decoder.decode(msgspec.msgpack.encode(packed))
        assert sent.columns
        assert sent.unpacked().items == whole[place + 1 : place + 201]


def test_a_reader_begins_at_a_time(monkeypatch):
    monkeypatch.setattr("raftpay.core.ledger.query.changes.EVENTS_PER_PAGE_MAX", 4)
    ledger = Ledger()
    ledger.apply(Command(1, [ACCOUNTS]), version=OLD)
    for time in range(100, 2000, 100):
        version = OLD if time < 1000 else NEW
        ledger.apply(Command(time, [CreateTransfers([Transfer(f"t{time}", "a", "b", 1)])]), version=version)
        ledger.apply(Command(time + 20, [CreateAccounts([Account(f"n{time}", "EUR")])]), version=version)
        ledger.apply(Command(time + 40, [Operate(OperatorAction.UNFREEZE, "a")]), version=version)
    whole = read(ledger)

    for time in range(0, 2100, 30):
        assert read(ledger, f"@{time}") == [change for change in whole if change.time >= time], time
    assert page(ledger, "@1900").items, "without reading all that is before it"


@pytest.mark.parametrize("version", [OLD, NEW])
def test_a_token_sees_nothing_of_other_accounts_and_no_link_to_their_events(version):
    ledger, linked = Ledger(), int(TransferFlag.LINKED)
    opened = [Account("shop:1", "EUR", flags=linked), Account("a", "EUR", flags=linked), Account("b", "EUR")]
    chain = [Transfer("seen", "a", "shop:1", 1, flags=linked), Transfer("hidden", "a", "b", 1)]
    freezes = [AuditEvent("eve", f"freeze {name}", Operate(OperatorAction.FREEZE, name)) for name in ("b", "shop:1")]
    foreign = CreateTransactions([Transaction("sale", [Transfer("", "a", "b", 1)])])
    requests = [CreateAccounts(opened), CreateTransfers(chain), *[foreign] * (version == NEW), *freezes]
    ledger.apply(Command(1, requests), version=version)

    seen = page(ledger, prefix="shop:").items

    assert [(one.kind, one.is_linked) for one in seen] == [
        ("account.opened", False),
        ("transfer.made", False),
        ("account.frozen", False),
    ]
    assert [one.is_linked for one in read(ledger)[:5]] == [True, True, False, True, False]


def test_an_old_chain_of_accounts_is_one_page_that_is_built_in_slices(monkeypatch):
    monkeypatch.setattr("raftpay.core.ledger.query.changes.EVENTS_PER_SLICE", 2)
    ledger = Ledger()
    opened = [Account(f"a{n}", "EUR", flags=AccountFlag.LINKED if n < 19 else 0) for n in range(20)]
    ledger.apply(Command(1, [CreateAccounts(opened), CreateTransfers([Transfer("t", "a0", "a1", 1)])]), version=OLD)

    assert len(list(changes_after(ledger, ChangesRequest("start", 1), Epoch(), 7))) >= 10
    assert [one.account_id for one in page(ledger, limit=1).items] == [one.id for one in opened]
    assert [one.account_id for one in page(ledger, read(ledger)[4].cursor, 1).items] == [one.id for one in opened[5:]]


def test_an_account_that_was_opened_after_the_switch_follows_all_older_transfers():
    ledger = Ledger()
    ledger.apply(Command(100, [ACCOUNTS]), version=OLD)
    paid = [Transfer(f"t{n}", "a", "shop:1", 1) for n in range(2)]
    ledger.apply(Command(200, [CreateTransfers(paid)]), version=OLD)
    imported = Account("new", "EUR", flags=AccountFlag.IMPORTED, timestamp=150)
    ledger.apply(Command(300, [CreateAccounts([imported])]), version=NEW)

    assert [one.kind for one in read(ledger, limit=1)][3:] == ["transfer.made", "transfer.made", "account.opened"]
