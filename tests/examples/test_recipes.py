"""Each recipe of examples/recipes.py does what docs/develop/recipes.md says, against the ledger in memory."""

import random
from datetime import date, timedelta

import pytest

from examples import recipes
from raftpay import (
    Account,
    AccountFlag,
    Condition,
    OperatorAction,
    OutcomeUnknown,
    Transaction,
    Transfer,
    TransferFlag,
    from_json,
    to_json,
)
from raftpay.testing import InMemoryClient

SHARES = {"shop": 85, "fees": 10, "ann": 5}


@pytest.fixture
def client():
    with InMemoryClient() as client:
        client.create_accounts([Account(name, "EUR") for name in ("bank", *SHARES, "spent", "spent:ann")])
        yield client


def balances(client, *names):
    return [account.balance for account in client.lookup_accounts(names)]


def test_the_parts_add_up_and_each_is_within_a_cent_of_its_share():
    for amount in range(1000):
        parts = recipes.divide(amount, SHARES)

        assert sum(parts.values()) == amount
        assert all(abs(parts[name] * 100 - amount * share) < 100 for name, share in SHARES.items())


def test_a_split_is_the_same_in_any_order_of_the_shares():
    assert recipes.split("s", "bank", 1, {"a": 1, "b": 1}) == recipes.split("s", "bank", 1, {"b": 1, "a": 1})


@pytest.mark.parametrize("weights", [{}, {"a": 0}, {"a": 2, "b": -1}])
def test_shares_that_divide_nothing_are_refused(weights):
    with pytest.raises(ValueError, match="a weight above 0"):
        recipes.divide(100, weights)


def test_partial_refunds_take_back_exactly_what_each_payee_got(client):
    assert client.create(recipes.split("sale", "bank", 1999, SHARES))
    assert balances(client, *SHARES) == [1699, 200, 100]
    refund = recipes.partial_refund(client, "half", "sale", 1000)
    assert client.create(refund)
    assert client.create(refund)
    assert balances(client, *SHARES) == [849, 100, 50]

    for amount in (1, 7, 991):
        assert client.create(recipes.partial_refund(client, f"refund-{amount}", "sale", amount))

    assert balances(client, *SHARES) == [0, 0, 0]
    for split_id in ("sale", "unknown"):
        with pytest.raises(ValueError, match="has 0 left"):
            recipes.partial_refund(client, "more", split_id, 1)


def limited(id_, amount):
    return recipes.within_limit(Transfer(id_, "ann", "shop", amount), limit=1000, window_s=86_400)


def test_a_limit_holds_through_retries_and_in_every_window(client):
    def pay(*attempts):
        return [client.create(from_json(to_json(limited(*attempt)))).is_ok for attempt in attempts]

    client.lose_next_reply()
    with pytest.raises(OutcomeUnknown):
        pay(("a", 600))
    client.advance(50_000)
    assert pay(("a", 600), ("b", 401), ("c", 400), ("d", 1)) == [True, False, True, False]
    client.advance(50_000)
    assert pay(("a", 600), ("e", 601), ("f", 600), ("g", 1)) == [True, False, True, False]

    assert balances(client, "shop") == [1600]


def test_a_limited_payment_keeps_its_id_and_a_void_gives_the_allowance_back(client):
    assert client.create(limited("a", 1000))
    assert client.refund("back", "a")
    assert not client.create(limited("b", 1000))

    assert client.void("allowance-back", "a:limit/1")

    assert client.create(limited("c", 1000))


def test_a_payment_that_was_made_as_a_transaction_of_its_own_id_is_not_made_again(client):
    assert client.create(Transaction("a", [Transfer("", "ann", "shop", 100)]))

    assert client.create(limited("a", 100)).retry == "look_first"
    assert balances(client, "shop") == [100]


def test_a_payment_of_an_unknown_amount_cannot_be_limited():
    with pytest.raises(ValueError, match="expected a payment or a capture"):
        limited("a", None)


def test_a_hold_counts_when_it_is_captured_because_it_can_be_raised(client):
    def capture(id_, amount):
        payment = Transfer(id_, "ann", "shop", amount, flags=TransferFlag.POST_PENDING, target_id="room")
        return client.create(recipes.within_limit(payment, limit=1000, window_s=86_400)).is_ok

    room = Transfer.hold("room", "ann", "shop", 900, timeout_s=0)
    with pytest.raises(ValueError, match="limit its capture"):
        recipes.within_limit(room, limit=1000, window_s=86_400)
    with pytest.raises(ValueError, match="limit its capture"):
        recipes.pay_within_limit(client, room, period="01", limit=1000)
    assert client.create_transfers(
        [room, Transfer("more", "", "", 90_000, flags=TransferFlag.ADJUST, target_id="room")]
    )

    assert [capture("all", 90_000), capture("part", 1000), client.create(limited("a", 1)).is_ok] == [False, True, False]


def test_posting_a_limited_payments_transaction_does_not_take_the_allowance_for_ever(client):
    assert client.create(limited("a", 1000))

    assert not client.post_transaction("posted", "a:limit")

    client.advance(86_401)
    assert client.create(limited("b", 1000))


def test_a_late_payment_counts_against_its_own_period(client):
    def pay(id_, amount, period):
        return recipes.pay_within_limit(client, Transfer(id_, "ann", "shop", amount), period=period, limit=1000).is_ok

    attempts = [("a", 1000, "02"), ("a", 1000, "02"), ("b", 1, "01"), ("c", 1, "02"), ("d", 1000, "01")]

    assert [pay(*attempt) for attempt in attempts] == [True, True, True, False, False]
    assert balances(client, "shop") == [1001]
    assert client.refund("back", "a")


def test_reversals_allow_for_refunds_and_send_nothing_back_twice(client):
    payees = {"whole": "shop", "part": "shop", "refunded": "shop", "frozen": "fees"}
    assert client.create_transfers([Transfer(id_, "ann", payee, 100) for id_, payee in payees.items()])
    assert client.create_transfers([Transfer.refund("r1", "part", 30), Transfer.refund("r2", "refunded")])
    client.operate(OperatorAction.FREEZE, "fees")

    for _ in range(2):
        outcomes = client.create_transfers(recipes.reversals(client, [*payees, "r1", "r2"]))
        refusals = {position: (outcome.reason or outcome.result).wire_name for position, outcome in outcomes.refused()}
        assert refusals == {2: "exceeds_reversible_amount", 3: "debit_account_frozen"}
    client.operate(OperatorAction.UNFREEZE, "fees")
    outcomes = client.create_transfers(recipes.reversals(client, payees, attempt=2))

    assert [outcome.is_ok for outcome in outcomes] == [False, False, False, True]
    assert balances(client, "ann", "shop", "fees") == [0, 0, 0]


def test_reversals_take_the_longest_ids_and_report_unknown_ones(client):
    ids = [letter.rjust(64, "x") for letter in "abc"]
    assert client.create_transfers([Transfer(id_, "ann", "shop", 100) for id_ in ids[:2]])

    outcomes = client.create_transfers(recipes.reversals(client, ids))

    assert [outcome.result.wire_name for outcome in outcomes] == ["created", "created", "reversed_transfer_not_found"]
    assert balances(client, "ann") == [0]


@pytest.mark.parametrize("offset_minutes", [0, 60, -300])
def test_a_row_that_is_imported_late_counts_for_its_own_day(offset_minutes):
    midnight = (1_704_067_200 - offset_minutes * 60) * 10**9
    early = [
        *(Account(name, "EUR", timestamp=midnight - 9) for name in "ab"),
        Transfer("new", "a", "b", 3, timestamp=midnight),
    ]
    late = [
        Transfer("old", "a", "b", 50, timestamp=midnight - 3),
        Transfer("held", "a", "b", 7, flags=TransferFlag.PENDING, timestamp=midnight - 2),
        Transfer("dated", "a", "b", 100, timestamp=midnight - 1, value_date=date(2023, 11, 30)),
    ]
    with InMemoryClient() as client:
        client.set_day_offset(offset_minutes)
        for rows, after in ((early, 0), (late, midnight)):
            for row in recipes.as_imported(client, rows, after=after):
                client.create(row).raise_for_refusal()

        december = client.statement("b", first_day=date(2023, 12, 1), last_day=date(2023, 12, 31))
    assert [line.transfer.id for line in december.lines] == ["old"]


def test_a_migration_takes_rows_with_equal_times_and_rows_that_were_committed_late():
    noon = 1_704_110_400 * 10**9
    ann = Account("ann", "EUR", flags=AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS, timestamp=noon)
    rounds = [
        [Transfer("spent", "ann", "bank", 70, timestamp=noon), ann, Account("bank", "EUR", timestamp=noon)],
        [
            Transfer("late", "bank", "ann", 100, timestamp=noon - 1),
            Transfer("next", "ann", "bank", 5, timestamp=noon + 9),
        ],
    ]
    times = [0]
    with InMemoryClient() as client:
        for rows in rounds:
            for row in recipes.as_imported(client, rows, after=times[-1]):
                assert client.create(row)
                times.append(row.timestamp)

        assert client.create(Transfer("live", "ann", "bank", 25))
        assert balances(client, "ann") == [0]
    assert [time - noon for time in times[1:]] == [0, 1, 2, 3, 9]


def test_the_refusal_of_an_import_says_that_an_ordinary_account_or_payment_has_shut_it_out():
    noon = 1_704_110_400 * 10**9
    rows = [*(Account(name, "EUR", timestamp=noon) for name in "abc"), Transfer("old", "a", "b", 1, timestamp=noon)]
    with InMemoryClient() as client:
        *accounts, shut_out, payment = recipes.as_imported(client, rows, after=0)
        assert client.create_accounts(accounts)
        assert client.create(Account("fees", "EUR"))
        assert client.create(Transfer("live", "a", "b", 1))

        for row in (shut_out, payment):
            sentence = client.create(row).sentence
            assert "without IMPORTED" in sentence
            assert "import into a new ledger" in sentence


def test_overlapping_schedulers_pay_each_instalment_once(client):
    first = date(2030, 1, 1)

    for days in (0, 3, 3, 28, 30, 10):
        due = recipes.instalments_due(
            Transfer("rent", "ann", "shop", 700), first=first, every_days=7, today=first + timedelta(days)
        )
        assert client.create_transfers(due).are_ok

    assert balances(client, "shop") == [5 * 700]


@pytest.mark.medium
def test_a_dry_run_changes_nothing_and_gives_the_real_result(client):
    rng = random.Random(1)
    wallets = {"plain": 0, "generous": 300, "frozen": 0}
    flags = AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS
    client.create_accounts(
        [Account(name, "EUR", flags=flags, overdraft_limit=limit) for name, limit in wallets.items()]
    )
    client.operate(OperatorAction.FREEZE, "frozen")
    results = set()

    for number in range(40):
        debit, credit = rng.sample([*wallets, "bank"], 2)
        leg = Transfer("", debit, credit, rng.randrange(300), flags=rng.choice([0, 0, TransferFlag.PENDING]))
        conditions = [Condition(debit, balance_min=0, with_holds=True)] if number % 2 == 0 else []
        transaction = Transaction(f"t{number}", [leg], conditions)
        guess = recipes.dry_run(client, transaction)
        real = client.create_transaction(transaction)

        assert (guess.result, guess.balances) == (real.result, real.balances)
        results.add(real.result.wire_name)
    assert results >= {"created", "exceeds_credits", "condition_not_met"}
    assert any("frozen" in result for result in results)


def test_a_dry_run_refuses_what_it_would_get_wrong(client):
    with pytest.raises(ValueError, match="only new transfers and holds"):
        recipes.dry_run(client, Transaction("t", [Transfer.capture("", "hold")]))


def test_a_checkpoint_stays_the_same_and_notices_a_missing_event(client):
    assert client.create(recipes.split("sale", "bank", 1999, SHARES))
    events = list(client.changes(follow=False))
    kept = recipes.checkpoint(events, len(events))
    assert client.create(Transfer("later", "bank", "ann", 1))

    assert recipes.checkpoint(client.changes(follow=False), len(events)) == kept
    assert recipes.checkpoint(events[:-3] + events[-2:], len(events)) != kept
    with pytest.raises(ValueError, match="lack number"):
        recipes.checkpoint(events[:-1], len(events))
