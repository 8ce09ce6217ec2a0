"""What the plan of `reconcile --apply` brings back, leaves to a person, and omits.

The tables write that as "+id", "?id" and "-id". The requests in `lost` reached only the old ledger, and those in
`since` only the new one.
"""

from datetime import date
from functools import partial

import pytest
from msgspec.structs import replace

from raftpay.errors import ConfigError, Rejected
from raftpay.model import (
    TIME_MAX,
    Account,
    AccountFlag,
    AuditEvent,
    CreateAccounts,
    CreateTransactions,
    CreateTransfers,
    Operate,
    OperatorAction,
    Transaction,
    Transfer,
    UpdateAccount,
    days,
)
from raftpay.model import TransferFlag as Flag
from raftpay.model.audit import audit_id
from raftpay.payment_files.iso20022.claims import with_claims
from raftpay.payment_files.register import CURRENCY, FILES, RUNS
from raftpay.recovery.reconcile.mistakes import MistakeFilter
from raftpay.recovery.reconcile.plan import PlanOptions, PlanVerdict
from raftpay.recovery.reconcile.planner import all_missing
from tests.harness.tables import table
from tests.recovery.reconcile.parted_ledgers import (
    ACTIONS,
    DAY_NS,
    FREEZE,
    GRANT,
    HOLD,
    OTHER,
    POST,
    REVOKE,
    applied,
    chain,
    has,
    parted,
    send,
    whole,
)

SIGNS = {PlanVerdict.BRING: "+", PlanVerdict.LEFT: "?", PlanVerdict.OMITTED: "-"}
CY = Account("cy", "EUR")
OPEN = CreateAccounts([CY], "app")
TO_CY = Transfer("gift", "bank", "cy", 5)
NOTE = UpdateAccount("cy", {"k": "v"}, "eve")
UNFREEZE = Operate(OperatorAction.UNFREEZE, "ben", by="eve")
TOO_MUCH = Transfer("big", "ann", "ben", 500)
SMALL = Transfer("small", "ann", "ben", 1)
VOID = replace(POST, id="void", amount=None, flags=Flag.VOID_PENDING)
PART = replace(POST, id="part", flags=Flag.POST_PENDING | Flag.KEEP_REST)
LOWER = replace(POST, id="lower", amount=50, flags=Flag.ADJUST)
RECORD = Transfer("name:a", FILES, RUNS, 0)
OFFSET, _, UNIT, *_ = ACTIONS


def items(old, new, *, mistakes=None, **choices):
    if mistakes is not None:
        choices["mistake_filter"] = partial(MistakeFilter, mistakes)
    usual = {"certain_until": TIME_MAX, "now_ns": new.time}
    return list(all_missing(old, None, new, PlanOptions(**usual | choices)))


def verdicts(old, new, **choices):
    """Each item's first id, after its sign in SIGNS."""
    return " ".join(SIGNS[item.verdict] + item.ids[0] for item in items(old, new, **choices))


def reopen(**fields):
    return CreateAccounts([replace(CY, **fields)], "app")


@table(
    "lost, since, choices, expected",
    {
        "an account and its use": ([OPEN, TO_CY, NOTE], [], {}, "+cy +gift +cy"),
        "the account is there again": ([OPEN, TO_CY], [OPEN], {}, "+gift"),
        "another account has the id": ([OPEN, TO_CY, NOTE], [reopen(code=7)], {}, "?cy ?gift ?cy"),
        "the operator accepts the other account with that id": (
            [OPEN, TO_CY],
            [reopen(code=7)],
            {"include": ["cy"]},
            "+gift",
        ),
        "the account has other metadata": ([OPEN, TO_CY], [reopen(metadata={"k": "v"})], {}, "-cy +gift"),
        "its metadata was changed since": ([OPEN], [OPEN, NOTE], {}, ""),
        "it is skipped": ([OPEN, TO_CY], [], {"skip": ["cy"]}, "-cy -gift"),
        "it was skipped before": ([OPEN, TO_CY, OTHER], [], {"skipped_before": ["cy"]}, "-cy -gift +other"),
        "the capture of a skipped hold": ([HOLD, POST], [], {"skip": ["hold"]}, "-hold -post"),
    },
)
def test_a_lost_request_comes_back_only_with_the_account_or_hold_that_it_uses(lost, since, choices, expected):
    assert verdicts(*parted(lost, since), **choices) == expected


@pytest.mark.parametrize(("is_paid_since", "expected"), [(False, "+claim"), (True, "?claim")])
@pytest.mark.parametrize("claims", ["claim", "claim by-text"])
def test_a_lost_payment_of_an_order_does_not_come_back_if_another_order_has_its_claim(claims, is_paid_since, expected):
    def paid_as(id_):
        return CreateTransfers(list(with_claims([replace(SMALL, id=id_, target_id=f"rejection {claims}")])), "app")

    register = CreateAccounts([Account(FILES, CURRENCY), Account(RUNS, CURRENCY)], "app")
    since = [register, paid_as("corrected")] if is_paid_since else [register]

    assert verdicts(*parted([register, paid_as("first")], since)) == expected


@table(
    "lost, since, choices, expected",
    {
        "an account is the mistake": ([OPEN, TO_CY, NOTE, OTHER], [], {"mistakes": ["cy"]}, "-cy -gift -cy +other"),
        "a mistake that is there again": ([OPEN, TO_CY], [OPEN], {"mistakes": ["cy"]}, "-gift"),
        "a mistaken payment was repeated": ([OTHER], [OTHER], {"mistakes": ["other"]}, "?other"),
        "a freeze is the mistake": ([FREEZE], [], {"mistakes": ["ben"]}, "-ben"),
        "actions that may be the mistake": (
            [FREEZE, GRANT, OFFSET, REVOKE, UNIT],
            [],
            {"mistakes": []},
            "?ben ?shop ?day-offset +app +USDC",
        ),
        "actions that the operator includes": (
            [GRANT, OFFSET],
            [],
            {"mistakes": [], "include": ["shop", "day-offset"]},
            "+shop +day-offset",
        ),
        "an id that looks like a pattern": ([replace(OTHER, id="o*")], [], {"mistakes": [], "include": ["o*"]}, "?o*"),
        "a mistake whose id is spent now": (
            [SMALL],
            [replace(SMALL, amount=TOO_MUCH.amount)],
            {"mistakes": ["small"]},
            "-small",
        ),
    },
)
def test_a_mistake_stays_out_and_what_may_be_one_is_left_to_a_person(lost, since, choices, expected):
    assert verdicts(*parted(lost, since), **choices) == expected


@table(
    "lost, since, choices, expected",
    {
        "a refusal": ([TOO_MUCH], [], {}, "+big"),
        "a refused payment was refused again": ([TOO_MUCH], [TOO_MUCH], {}, ""),
        "a refused payment was paid since": ([TOO_MUCH], [replace(TOO_MUCH, amount=1)], {}, "?big"),
        "a transaction has a refused payment's id": ([TOO_MUCH], [whole("big", OTHER)], {}, "?big/0"),
        "a transaction has a payment's id": ([OTHER], [whole("other", HOLD)], {"include": ["*"]}, "?other"),
        "a transaction's id is spent": ([whole("x", OTHER)], [whole("x", TOO_MUCH)], {}, "?x"),
        "half a chain is there": ([chain(OTHER, HOLD)], [HOLD], {}, "?other"),
        "the first half of a chain is there": ([chain(OTHER, HOLD)], [chain(OTHER, RECORD)], {}, "?other"),
    },
)
def test_a_lost_request_whose_id_is_now_used_otherwise_is_left_to_a_person(lost, since, choices, expected):
    assert verdicts(*parted(lost, since), **choices) == expected


@table(
    "lost, since, choices, expected",
    {
        "a record of a file differs": ([RECORD], [replace(RECORD, reference="other")], {}, "?name:a"),
        "half the records of a file": ([chain(RECORD, replace(RECORD, id="name:b"))], [RECORD], {}, "+name:b"),
        "a record of a file is never doubtful": ([RECORD, OTHER], [], {"certain_until": 0}, "+name:a ?other"),
    },
)
def test_a_missing_record_of_a_file_comes_back_unless_another_has_its_id(lost, since, choices, expected):
    assert verdicts(*parted(lost, since), **choices) == expected


@table(
    "lost, since, choices, expected",
    {
        "a freeze that was lifted and renewed": ([FREEZE, UNFREEZE, FREEZE], [FREEZE], {}, "-ben -ben -ben"),
        "an action right after a payment": ([OTHER, GRANT], [], {}, "+other +shop"),
        "an action after an unaudited freeze": (
            [replace(UNFREEZE, action=OperatorAction.FREEZE), TOO_MUCH, GRANT],
            [],
            {},
            "+big +ben +shop",
        ),
        "an action right after an account": ([OPEN, GRANT], [], {}, "+cy +shop"),
        "an action right after a note": ([OPEN, NOTE, GRANT], [], {}, "+cy +cy +shop"),
    },
)
def test_lost_actions_come_back_beside_other_requests_unless_their_effect_is_there(lost, since, choices, expected):
    assert verdicts(*parted(lost, since), **choices) == expected


def test_a_mistake_that_matches_nothing_is_refused():
    with pytest.raises(ConfigError, match="matches nothing"):
        verdicts(*parted([OTHER], []), mistakes=["otter"])


@table(
    "lost, since, choices, expected",
    {
        "a void that may not be committed": ([VOID], [], {"certain_until": 0}, "+void"),
        "a void in a chain": ([chain(VOID, OTHER)], [replace(VOID, id="v2")], {}, "?void"),
        "a void in a transaction": ([whole("x", VOID, OTHER)], [VOID], {}, "?x"),
        "the captures just fit": (
            [PART],
            [replace(POST, amount=HOLD.amount - PART.amount)],
            {"include": ["part"]},
            "+part",
        ),
        "the captures exceed the hold": (
            [PART],
            [replace(POST, amount=HOLD.amount - PART.amount + 1)],
            {"include": ["part"]},
            "?part",
        ),
        "the only final capture": ([POST], [PART, VOID], {"include": ["post"]}, "+post"),
        "an adjustment since": ([POST], [LOWER], {}, "?post"),
        "an earlier adjustment is there again": ([LOWER, POST], [LOWER], {}, "+post"),
        "a later capture is there again": ([LOWER, PART], [PART], {}, "?lower"),
        "an earlier capture is there again": ([PART, LOWER], [PART], {}, "+lower"),
        "a later adjustment is there again": ([PART, LOWER], [LOWER], {}, "+part"),
        "a new adjustment before a repeated one": ([LOWER, POST], [replace(LOWER, id="l2"), LOWER], {}, "?post"),
        "a capture has another amount now": ([PART, POST], [replace(PART, amount=60)], {}, "?part ?post"),
        "a repeated part after a new one": ([PART], [replace(PART, id="p2"), PART], {}, ""),
        "a late repeat that is skipped": ([VOID], [PART, VOID], {"include": ["*"], "skip": ["void"]}, "-void"),
        "a payment has grown since": (
            [POST, SMALL],
            [VOID, replace(SMALL, amount=POST.amount + 1)],
            {},
            "?post ?small",
        ),
        "a payment is there again unchanged": ([POST, SMALL], [VOID, SMALL], {}, "+post"),
        "a refund since": ([POST], [VOID, Transfer("back", "ben", "ann", 1)], {}, "?post"),
        "a payment of others since": ([POST], [VOID, OTHER], {}, "+post"),
        "a new payment beside the open hold": ([POST], [Transfer("back", "ben", "ann", 1)], {}, "+post"),
        "a late repeat in a chain that is included": (
            [chain(VOID, OTHER)],
            [PART, chain(VOID, OTHER)],
            {"include": ["void"]},
            "",
        ),
    },
)
def test_a_request_on_a_hold_comes_back_unless_what_has_happened_since_may_conflict_with_it(
    lost, since, choices, expected
):
    assert verdicts(*parted(lost, since, shared=[HOLD]), **choices) == expected


@table(
    "lost, since, meanwhile, include, expected",
    {
        "it is voided": ([POST], [], VOID, ["*"], "?post"),
        "it is voided, and the operator includes the capture": ([POST], [], VOID, ["post"], "+post"),
        "it is voided by another": ([VOID], [], replace(VOID, id="v2"), [], "-void"),
        "it is captured by another": ([POST], [], replace(POST, id="p2"), ["post"], "?post"),
        "it is captured by another after a repeated part": (
            [PART, POST],
            [PART],
            replace(POST, id="p2"),
            ["post"],
            "?post",
        ),
        "its capture is repeated": ([POST], [], POST, [], ""),
        "its void is repeated": ([VOID], [], VOID, [], ""),
    },
)
def test_a_plan_takes_account_of_a_hold_that_ends_while_it_is_made(lost, since, meanwhile, include, expected):
    old, new = parted(lost, since, shared=[HOLD])

    def query_then_end(query):
        page = new.ledger.query_transfers(query)
        send(new, meanwhile)
        return page

    new.query_transfers = query_then_end

    assert verdicts(old, new, include=include) == expected


def test_a_plan_has_all_that_follows_the_last_common_event_however_many_pages_that_takes(monkeypatch):
    for limit in ("planner._ASKED_MAX", "events._PAGE_EVENTS", "refusals._LOOKUP_IDS_MAX"):
        monkeypatch.setattr(f"raftpay.recovery.reconcile.{limit}", 2)
    payments = [replace(OTHER, id=name) for name in "abcde"]

    assert verdicts(*parted([GRANT, TOO_MUCH, *payments])) == "+big +shop +a +b +c +d +e"


@table("lost, expired", {"it was never changed": ([], [["hold"]]), "it was adjusted": ([LOWER], [[], ["lower"]])})
def test_a_hold_that_had_expired_expires_again_after_its_last_change(lost, expired):
    old, new = parted([replace(HOLD, timeout_s=1), *lost])
    send(old, after=2 * 10**9)

    assert [item.step.expired for item in items(old, new)] == expired


def close(day):
    return AuditEvent("eve", f"close_period 1970-01-0{day}", days.close_period_setting(date(1970, 1, day)))


def on_day(day, **fields):
    return replace(OTHER, value_date=date(1970, 1, day), **fields)


@table(
    "lost, since, choices, expected",
    {
        "the same figures": ([on_day(5), close(5)], [], {}, "+other +1970-01-05"),
        "a payment of its last day is missing": ([on_day(5), close(5)], [], {"skip": ["other"]}, "-other ?1970-01-05"),
        "a payment of a later day is missing": ([on_day(6), close(5)], [], {"skip": ["other"]}, "-other +1970-01-05"),
        "a payment is new": ([close(5)], [on_day(5)], {}, "?1970-01-05"),
        "a new payment moves no money": ([close(5)], [on_day(5, amount=0)], {}, "+1970-01-05"),
        "a payment has another day now": ([on_day(5), close(5)], [on_day(6)], {}, "?other ?1970-01-05"),
        "a payment must move to today": ([on_day(3), close(5)], [close(3)], {}, "+other ?1970-01-05"),
        "a leg of a chain must move to today": (
            [chain(on_day(3), on_day(7, id="b")), close(5)],
            [close(3)],
            {},
            "+other ?1970-01-05",
        ),
        "a payment is there again": ([on_day(5), close(5)], [on_day(5)], {}, "+1970-01-05"),
        "more is closed now": ([close(5)], [close(3), close(6)], {}, "-1970-01-05"),
        "the days cannot move any more": ([OFFSET], [close(3)], {}, "-day-offset"),
        "the same day is closed now": ([close(5)], [close(5)], {}, "-1970-01-05"),
        "the days move although a payment is new": (
            [AuditEvent("eve", "set_day_offset 120", days.day_offset_setting(120))],
            [on_day(5)],
            {},
            "+day-offset",
        ),
    },
)
def test_a_period_is_closed_again_only_if_its_figures_will_be_the_same(lost, since, choices, expected):
    old, new = parted([])
    send(old, *lost, after=9 * DAY_NS)
    send(new, *since, after=10 * DAY_NS)

    assert verdicts(old, new, **choices) == expected


@table(
    "lost, expected",
    {
        "a hold": ([HOLD], "+1970-01-05"),
        "a void": ([HOLD, VOID], "+1970-01-05"),
        "a capture": ([HOLD, POST], "?1970-01-05"),
    },
)
def test_only_what_moved_money_is_missed_in_a_closed_period(lost, expected):
    old, new = parted(lost)
    send(old, close(5), after=9 * DAY_NS)
    send(new, OTHER, after=10 * DAY_NS)

    assert verdicts(old, new, skip=[HOLD.id]).split()[-1] == expected


def test_each_kind_is_named_for_the_operator_and_comes_back_once():
    lost = [
        CreateAccounts([replace(CY, flags=AccountFlag.LINKED, metadata={"a": "b"}), Account("di", "EUR")], "app"),
        NOTE,
        Operate(OperatorAction.SET_OVERDRAFT_LIMIT, "ann", 7, "eve"),
        Operate(OperatorAction.FREEZE, "di", by="eve"),
        GRANT,
        HOLD,
        chain(OTHER, TO_CY),
        CreateTransactions([Transaction("x", [replace(OTHER, id="")], metadata={"c": "d"})], "app"),
        RECORD,
    ]
    old, new = parted(lost)

    assert [(item.kind, item.what) for item in items(old, new)] == [
        ("accounts", ""),
        ("account changes", "update cy"),
        ("account changes", "set_overdraft_limit ann 7"),
        ("account changes", "freeze di"),
        ("acts", GRANT.what),
        ("holds", ""),
        ("chains", ""),
        ("transactions", ""),
        ("records of paid files", ""),
    ]
    applied(old, new)
    assert verdicts(old, new) == ""
    assert new.lookup_accounts(["cy"])[0].metadata == {"a": "b", "k": "v"}
    assert new.lookup_transactions(["x"])[0].metadata == {"c": "d"}


def parted_with_refusal(lookup, code):
    def refuse(*_):
        raise Rejected("no", code=code)

    old, new = parted([GRANT, OTHER], [GRANT, whole("x", HOLD)])
    new.losses = list
    setattr(new, lookup, refuse)
    return old, new


@pytest.mark.parametrize("lookup", ["audit_subjects", "lookup_transactions"])
def test_a_forbidden_lookup_fails_the_plan(lookup):
    old, new = parted_with_refusal(lookup, "forbidden")

    with pytest.raises(Rejected, match="no"):
        verdicts(old, new)


@table(
    "lost, since, choices, why",
    {
        "it is skipped": ([OTHER], [], {"skip": ["other"]}, "You named it with --skip"),
        "it was skipped before": ([OTHER], [], {"skipped_before": ["other"]}, "--include its id"),
        "a mistake that is skipped": ([OTHER], [], {"mistakes": ["other"], "skip": ["other"]}, "is a mistake"),
        "a mistake that was skipped before": (
            [OTHER],
            [],
            {"mistakes": ["other"], "skipped_before": ["other"]},
            "is a mistake",
        ),
        "a mistake that was sent again": ([OTHER], [OTHER], {"mistakes": ["other"]}, "reverse it"),
        "it has another amount now": ([OTHER], [replace(OTHER, amount=2)], {}, "in another form"),
    },
)
def test_the_operator_is_told_the_reason_that_decides_what_to_do(lost, since, choices, why):
    (item,) = items(*parted(lost, since), **choices)

    assert why in item.why


def test_a_mistyped_skip_can_be_told_from_those_that_matched():
    matched = set()

    items(*parted([OTHER, HOLD]), skip=["other", "ho*", "otter"], matched=matched)

    assert matched == {"other", "ho*"}


def test_one_of_two_actions_on_an_account_is_skipped_by_its_audit_id():
    old, new = parted([FREEZE, AuditEvent("eve", "unfreeze ben", UNFREEZE)])

    assert verdicts(old, new, skip=[audit_id(old.time)]) == "+ben -ben"


def test_a_freeze_between_two_runs_stands_against_the_rest_of_the_lost_actions():
    old, new = parted([FREEZE, AuditEvent("eve", "unfreeze ben", UNFREEZE)])
    applied(old, new, skip=[audit_id(old.time)])

    send(new, UNFREEZE, FREEZE)

    assert verdicts(old, new) == "-ben"


@pytest.mark.parametrize("since", [[], [SMALL]], ids=["alone", "beside a new payment"])
def test_a_chain_comes_back_although_the_hold_that_it_voids_has_expired(since):
    old, new = parted([chain(VOID, OTHER)], since, shared=[replace(HOLD, timeout_s=10)])

    applied(old, new)

    assert has(new, "void", "other") == ["void", "other"]


REFUND = Transfer("refund", "", "", 1, flags=Flag.REVERSAL, target_id="other")


@table(
    "lost, kinds",
    {
        "its day is closed now": ([on_day(3)], ["moved to today"]),
        "a refund on the day of its payment": ([OTHER, REFUND], ["transfers", "transfers"]),
        "the refund of a payment that moves": ([on_day(3), REFUND], ["moved to today", "moved to today"]),
        "the refund of a payment that is only chained to one that moves": (
            [chain(on_day(3, id="early"), OTHER), REFUND],
            ["moved to today", "transfers"],
        ),
        "a capture": ([HOLD, POST], ["holds", "posts"]),
    },
)
def test_a_payment_whose_day_is_closed_moves_to_today_with_its_refunds(lost, kinds):
    old, new = parted([])
    send(old, *lost, after=9 * DAY_NS)
    send(new, close(3), after=10 * DAY_NS)

    assert [item.kind for item in items(old, new)] == kinds


@table(
    "lost",
    {
        "metadata": replace(OTHER, metadata={"k": "v"}),
        "an import": replace(OTHER, flags=Flag.IMPORTED, timestamp=999),
        "an adjustment": LOWER,
        "a void": VOID,
        "a refund": replace(REFUND, target_id="gift"),
    },
)
def test_a_transfer_comes_back_as_it_was(lost):
    old, new = parted([], shared=[HOLD, replace(OTHER, id="gift")])
    send(old, lost, after=10**9)

    applied(old, new)

    (then,) = old.lookup_transfers([lost.id])
    (now,) = new.lookup_transfers([lost.id])
    assert replace(now, timestamp=then.timestamp) == then


def test_an_account_comes_back_with_the_metadata_that_it_was_opened_with():
    old, new = parted([reopen(metadata={"k": "v"})])

    applied(old, new)

    assert new.lookup_accounts(["cy"])[0].metadata == {"k": "v"}
