"""Seeded calls of every client method that an application uses, of which some have a bad argument."""

import itertools
import random
from collections.abc import Callable, Iterator
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from typing import Any

from raftpay import (
    Account,
    AccountFlag,
    AccountQuery,
    AccountsQuery,
    ActivityQuery,
    BalancesQuery,
    Client,
    Condition,
    HoldsQuery,
    OperatorAction,
    Transaction,
    Transfer,
    TransferFlag,
    TransferQuery,
    ValueQuery,
)

LIMITED = [f"{prefix}:{number}" for prefix in ("wallet", "wallet:saving") for number in range(5)]
ACCOUNTS = [*LIMITED, *(f"shop:{number}" for number in range(5)), "bank"]
LONG_AGO = datetime(2020, 1, 1, tzinfo=UTC)
BAD_VALUES = [
    *(None, True, 1.5, float("nan"), Decimal("1.5"), -1, 0, 9000, 70_000, 2**63, 2**64, -(2**63) - 1),
    *("", " ", "a b", "é", "\0", "\ud800", "x" * 65, "x" * 300, "raftpay:x", b"bank"),
    *([], ["a"], ("bank",), {}, {"a": 1}, LONG_AGO, LONG_AGO.date(), LONG_AGO.replace(tzinfo=None)),
]

# Any: the values are wrong on purpose.
Arguments = tuple[list[Any], dict[str, Any]]


class RandomArguments:
    """Draws arguments. The same seed gives the same ones for any client, but for that ledger's times and cursors."""

    def __init__(self, client: Client, seed: int, now: datetime) -> None:
        self.rng = random.Random(seed)
        self._client = client
        self._today = now.date()
        # With this day offset it is about noon, so no day ends between one ledger's call and the other's.
        self.noon_offset = (12 - now.hour) * 60
        self._numbers = itertools.count(1)
        # The ids that were used so far, of all items and of two kinds.
        self._ids = {"any": ["t0"], "hold": ["t0"], "transaction": ["t0"]}

    def spoiled(self, value: Any, chance: float = 0.02) -> Any:
        return self.rng.choice(BAD_VALUES) if self.rng.random() < chance else value

    def one_of(self, *values: Any) -> Any:
        return self.spoiled(self.rng.choice(values))

    def some(self, chance: float, **options: Any) -> dict[str, Any]:
        """Return each of these options with this chance."""
        return {name: self.spoiled(value) for name, value in options.items() if self.rng.random() < chance}

    def many(self, make: Callable[[], Any]) -> Any:
        return self.spoiled([self.spoiled(make(), 0.005) for _ in range(self.rng.choice([0, 1, 2, 3, 6]))])

    def account_id(self) -> Any:
        return self.spoiled(self.rng.choice(ACCOUNTS) if self.rng.random() < 0.97 else "nobody", 0.01)

    def spare_account_id(self) -> str:
        return f"spare:{self.rng.randrange(40)}"

    def old_id(self, kind: str = "any") -> Any:
        """Return an id that was used before: mostly of a recent item of this kind that the ledger has accepted."""
        (source,) = self.rng.choices(["accepted", "recent", "any"], [6, 2, 1])
        if source == "accepted" and (accepted := self._accepted_ids(kind)):
            return self.spoiled(self.rng.choice(accepted))
        return self.spoiled(self.rng.choice(self._ids["any"] if source == "any" else self._ids[kind][-15:]))

    def _accepted_ids(self, kind: str) -> list[str]:
        if kind == "hold":
            return [hold.id for hold in self._client.open_holds(HoldsQuery()).items]
        latest = self._client.query_transfers(TransferQuery(limit=20, newest_first=True)).items
        return [
            one.id if kind == "any" else one.transaction_id for one in latest if kind == "any" or one.transaction_id
        ]

    def new_id(self, kind: str = "any") -> Any:
        if self.rng.random() < 0.06:
            return self.old_id()
        made = f"t{next(self._numbers)}"
        for name in {"any", kind}:
            self._ids[name].append(made)
        return self.spoiled(made, 0.01)

    def amount(self) -> Any:
        if self.rng.random() < 0.01:
            return 2**62
        return self.one_of(0, 1, 5, 10, 50, 100, 100, 300, 1000, self.rng.randint(1, 30_000))

    def freeze_id(self) -> str:
        return f"f{self.rng.randrange(20)}"

    def account_action(self) -> tuple[list[Any], dict[str, Any]]:
        """A freeze or an unfreeze always gets an id, because each client would make another."""
        action = self.one_of(*OperatorAction, *[OperatorAction.UNFREEZE] * 6)
        options = self.some(0.3, overdraft_limit=self.amount())
        options |= self.some(0.1, only=self.one_of("debits", "credits"), reason="why")
        if action not in (OperatorAction.SET_OVERDRAFT_LIMIT, OperatorAction.FORCE_OVERDRAFT_LIMIT):
            options["id"] = self.freeze_id()
        return [action, self.account_id()], options

    def amount_or_all(self) -> Any:
        return self.rng.choice([None, self.amount()])

    def metadata(self) -> dict[str, str]:
        return {self.rng.choice("abc"): self.rng.choice("xyz") for _ in range(self.rng.randint(0, 2))}

    def day(self) -> date:
        return self._today - timedelta(days=self.rng.choice([-1, 0, 1, 2, 5, 40, 70, 400]))

    def day_offset(self) -> Any:
        """Return an offset that the ledger refuses, or one within an hour of `noon_offset`."""
        minutes = self.one_of(0, 60, -60, 2000, 7)
        is_valid = type(minutes) is int and abs(minutes) <= 60
        return self.noon_offset + minutes if is_valid else minutes

    def time(self) -> int | datetime:
        """Return a time far away, or one within a nanosecond of a transfer's."""
        (found,) = self._client.lookup_transfers([self.rng.choice(self._ids["any"])])
        near = (found.timestamp if found else 5) + self.rng.choice([-1, 0, 0, 1])
        times: list[int | datetime] = [near, near, near, 0, 2**63 - 1, LONG_AGO, datetime(2100, 1, 1, tzinfo=UTC)]
        return self.rng.choice(times)

    def maybe_time(self, name: str) -> dict[str, Any]:
        return {name: self.spoiled(self.time())} if self.rng.random() < 0.2 else {}

    def cursor(self) -> Any:
        own = self._client.changes_page("start", limit=self.rng.randint(1, 100)).cursor
        return self.one_of("start", "end", own, own, LONG_AGO, "@5", "6c672ccda77c-1-2")

    def details(self) -> dict[str, Any]:
        usual = self.some(
            0.2, code=self.rng.randint(0, 3), reference=self.rng.choice(["r1", "ü"]), metadata=self.metadata()
        )
        return usual | self.some(0.07, currency=self.rng.choice(["EUR", "USD"]), value_date=self.day())

    def transfer(self, *, is_leg: bool = False) -> Transfer:
        def id_of(kind: str = "any") -> Any:
            return "" if is_leg and self.rng.random() < 0.6 else self.new_id(kind)

        debit, credit = self.account_id(), self.account_id()
        flags = self.rng.sample([flag for flag in TransferFlag if "CLOSING" not in str(flag.name)], 3)
        (kind,) = self.rng.choices(
            ["plain", "hold", "capture", "void", "refund", "adjust", "rest", "wild"], [8, 3, 2, 1, 2, 1, 1, 2]
        )
        match kind:
            case "plain":
                return Transfer(
                    id_of(), debit, credit, self.amount(), **self.details(), **self.some(0.2, flags=flags[0])
                )
            case "hold":
                return Transfer.hold(id_of("hold"), debit, credit, self.amount(), timeout_s=self.one_of(0, 3600))
            case "capture":
                keep_rest = self.some(0.3, keep_rest=True)
                return Transfer.capture(id_of(), self.old_id("hold"), self.amount_or_all(), **keep_rest)
            case "void":
                return Transfer.void(id_of(), self.old_id("hold"))
            case "refund":
                return Transfer.refund(id_of(), self.old_id(), self.amount_or_all(), **self.details())
            case "adjust":
                hold = {"target_id": self.old_id("hold"), "timeout_s": self.one_of(0, 7200)}
                return Transfer(id_of(), "", "", self.amount_or_all(), flags=TransferFlag.ADJUST, **hold)
            case "rest":
                return Transfer(id_of(), debit, credit, None, flags=TransferFlag.TAKE_REST)
        more = self.some(0.3, target_id=self.old_id(), timeout_s=4000, timestamp=77)
        mixed = self.spoiled(sum(flags[: self.rng.randint(1, 3)]))
        return Transfer(id_of(), self.one_of(debit, ""), self.one_of(credit, ""), self.amount(), flags=mixed, **more)

    def account(self) -> Account:
        return Account(
            self.one_of(self.rng.choice(ACCOUNTS), self.spare_account_id(), self.spare_account_id()),
            self.one_of("EUR", "EUR", "EUR", "USD", "USDC", "XTS", "XXX", "eur"),
            **self.some(0.5, flags=AccountFlag(self.rng.choice([1, 2, 2, 2, 4, 6, 8, 16]))),
            **self.some(0.2, overdraft_limit=self.amount(), code=1, reference="r1", metadata=self.metadata()),
        )

    def condition(self) -> Condition:
        bounds = self.some(0.5, balance_min=-self.rng.randint(0, 9000), balance_max=self.rng.randint(0, 90_000))
        return Condition(self.account_id(), **bounds, **self.some(0.3, with_holds=True))

    def transaction(self) -> Transaction:
        return Transaction(
            self.new_id("transaction"),
            self.spoiled([self.transfer(is_leg=True) for _ in range(self.rng.choice([0, 1, 1, 1, 2, 2, 3]))]),
            self.spoiled([self.condition() for _ in range(self.rng.choice([0, 0, 1, 2]))]),
            **self.some(0.3, metadata=self.metadata()),
            **self.some(0.04, reverses=self.old_id("transaction")),
        )

    def writing(self) -> dict[str, Any]:
        return self.some(0.1, deadline_s=120, sent_before=True)

    def paying(self) -> dict[str, Any]:
        return self.writing() | self.some(0.003, wait_for_backup=True)

    def reading(self) -> dict[str, Any]:
        return self.some(0.1, deadline_s=120, read="linearizable")

    def page(self) -> dict[str, Any]:
        return self.some(0.5, limit=self.rng.choice([2, 3, 100, 8190, 8191])) | self.some(0.03, cursor="zz")

    def span(self) -> dict[str, Any]:
        times = self.maybe_time("time_from") | self.maybe_time("time_to")
        return times | self.some(0.2, code=self.rng.randint(0, 3), newest_first=True) | self.page()

    def account_query(self) -> AccountQuery:
        direction = self.some(0.3, direction=self.rng.choice(["debit", "credit", "in"]))
        return AccountQuery(self.account_id(), **self.span(), **direction)

    def activity_query(self) -> ActivityQuery:
        return ActivityQuery(self.account_id(), **self.span(), **self.some(0.3, holds_only=True))

    def transfer_query(self) -> TransferQuery:
        return TransferQuery(**self.span(), **self.some(0.3, reference="r1", currency="EUR", metadata=self.metadata()))

    def holds_query(self) -> HoldsQuery:
        return HoldsQuery(**self.some(0.6, account_id=self.account_id()), **self.page())

    def accounts_query(self) -> AccountsQuery:
        status = self.rng.choice(["open", "frozen", "closed", "active"])
        return AccountsQuery(
            **self.some(0.6, prefix=self.rng.choice(["wallet", "wallet:saving:", "spare:1", "raftpay"])),
            **self.some(0.2, currency="EUR", status=status, reference="r1", metadata=self.metadata()),
            **self.page(),
        )

    def balances_query(self) -> BalancesQuery:
        return BalancesQuery(
            **self.some(0.6, prefix=self.rng.choice(["", "w", "wallet:", "spare:"]), depth=self.rng.randint(0, 3)),
            **self.some(0.15, value_date=self.day(), account_id=self.account_id(), limit=2),
            **self.some(0.02, position="zz"),
            **self.maybe_time("at"),
        )

    def value_query(self) -> ValueQuery:
        return ValueQuery(self.account_id(), **self.some(0.4, date_from=self.day(), date_to=self.day()), **self.page())

    def feed(self) -> dict[str, Any]:
        return self.some(0.5, limit=self.rng.choice([5, 50, 500]), internal=False, rewinds=True)

    def period_end(self) -> Arguments:
        day = self._today - timedelta(days=self.rng.choice([400, 300, 60, 0, -3]))
        return [self.spoiled(day)], {"confirm": self.spoiled(day, 0.1), "mid_month": self.rng.random() < 0.7}


def _query(make: Callable[[RandomArguments], object]) -> Callable[[RandomArguments], Arguments]:
    return lambda draw: ([draw.spoiled(make(draw), 0.01)], draw.reading())


def _no_arguments(draw: RandomArguments) -> Arguments:
    return [], draw.reading()


# For each method, how often it is called in one round, and how its arguments are drawn.
METHODS: dict[str, tuple[int, Callable[[RandomArguments], Arguments]]] = {
    "create": (3, lambda d: ([d.spoiled(d.rng.choice([d.transfer, d.account, d.transaction])())], d.paying())),
    "create_account": (2, lambda d: ([d.spoiled(d.account())], d.writing())),
    "create_accounts": (2, lambda d: ([d.many(d.account)], d.writing())),
    "create_transfer": (12, lambda d: ([d.spoiled(d.transfer())], d.paying())),
    "create_transfers": (8, lambda d: ([d.many(d.transfer)], d.paying())),
    "hold": (
        4,
        lambda d: (
            [d.new_id("hold"), d.account_id(), d.account_id(), d.amount()],
            {"timeout_s": d.one_of(0, 3600)} | d.details() | d.paying(),
        ),
    ),
    "capture": (
        4,
        lambda d: ([d.new_id(), d.old_id("hold"), d.amount_or_all()], d.some(0.3, keep_rest=True) | d.paying()),
    ),
    "void": (2, lambda d: ([d.new_id(), d.old_id("hold")], d.details() | d.paying())),
    "refund": (4, lambda d: ([d.new_id(), d.old_id(), d.amount_or_all()], d.details() | d.paying())),
    "create_transaction": (6, lambda d: ([d.spoiled(d.transaction())], d.paying())),
    "create_transactions": (2, lambda d: ([d.many(d.transaction)], d.paying())),
    "reverse_transaction": (
        2,
        lambda d: ([d.new_id("transaction"), d.old_id("transaction")], d.some(0.3, metadata=d.metadata())),
    ),
    "post_transaction": (
        2,
        lambda d: ([d.new_id(), d.old_id("transaction")], d.some(0.2, value_date=d.day(), forced=True)),
    ),
    "void_transaction": (2, lambda d: ([d.new_id(), d.old_id("transaction")], d.writing())),
    "close_account": (1, lambda d: ([d.new_id(), d.spare_account_id()], {"credit_account": d.account_id()})),
    "update_account": (2, lambda d: ([d.account_id(), d.spoiled({d.rng.choice("abc"): d.one_of("x", None)})], {})),
    "operate": (2, RandomArguments.account_action),
    "set_unit": (1, lambda d: ([d.one_of("USDC", "PTS", "EUR", "XAU"), d.one_of(0, 6, 19)], {})),
    "set_day_offset": (1, lambda d: ([d.day_offset()], {})),
    "close_period": (1, RandomArguments.period_end),
    "wait_for_backup": (1, lambda d: ([], d.some(0.5, deadline_s=120))),
    "lookup_accounts": (3, _query(lambda d: d.many(d.account_id))),
    "lookup_transfers": (3, _query(lambda d: d.many(d.old_id))),
    "lookup_transactions": (2, _query(lambda d: d.many(lambda: d.old_id("transaction")))),
    "lookup_refusals": (1, _query(lambda d: d.many(d.old_id))),
    "lookup_freezes": (1, _query(lambda d: d.many(lambda: (d.account_id(), d.freeze_id())))),
    "audit_subjects": (1, _query(lambda d: d.many(d.old_id))),
    "related_transfers": (2, _query(RandomArguments.old_id)),
    "account_activity": (2, _query(RandomArguments.activity_query)),
    "iter_account_activity": (1, _query(RandomArguments.activity_query)),
    "account_transfers": (2, _query(RandomArguments.account_query)),
    "iter_account_transfers": (1, _query(RandomArguments.account_query)),
    "account_balances": (2, _query(RandomArguments.account_query)),
    "iter_account_balances": (1, _query(RandomArguments.account_query)),
    "query_transfers": (2, _query(RandomArguments.transfer_query)),
    "iter_transfers": (1, _query(RandomArguments.transfer_query)),
    "open_holds": (1, _query(RandomArguments.holds_query)),
    "iter_open_holds": (1, _query(RandomArguments.holds_query)),
    "list_accounts": (1, _query(RandomArguments.accounts_query)),
    "iter_accounts": (1, _query(RandomArguments.accounts_query)),
    "balances": (2, _query(RandomArguments.balances_query)),
    "iter_balance_pages": (1, _query(RandomArguments.balances_query)),
    "period_balances": (1, lambda d: ([d.balances_query(), d.one_of(d.time(), d.day())], d.reading())),
    "iter_period_balance_pages": (1, lambda d: ([d.balances_query(), d.one_of(d.time(), d.day())], d.reading())),
    "statement": (1, lambda d: ([d.account_id()], d.some(0.3, first_day=d.day()))),
    "value_transfers": (1, _query(RandomArguments.value_query)),
    "balance_at": (2, lambda d: ([d.account_id(), d.spoiled(d.time())], d.reading())),
    "changes": (1, lambda d: ([d.cursor()], {"follow": False} | d.feed())),
    "changes_page": (2, lambda d: ([d.cursor()], d.feed())),
    "trial_balance": (1, _no_arguments),
    "units": (1, _no_arguments),
    "period": (1, _no_arguments),
    "clock": (1, _no_arguments),
    "losses": (1, _no_arguments),
}


def random_calls(client: Client, seed: int, rounds: int, now: datetime) -> Iterator[tuple[str, Arguments, object]]:
    """Call the client of an empty ledger. Yield each method's name, its arguments, and its answer or exception."""
    limited = AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS
    assert client.create_accounts([Account(name, "EUR", flags=limited if name in LIMITED else 0) for name in ACCOUNTS])
    assert client.create_transfers([Transfer(f"fund-{name}", "bank", name, 20_000) for name in LIMITED])
    draw = RandomArguments(client, seed, now)
    # Once a period is closed, every later call of this method is refused.
    yield "set_day_offset", ([draw.noon_offset], {}), client.set_day_offset(draw.noon_offset)
    names = [name for name, (count, _) in METHODS.items() for _ in range(count)]
    for _ in range(rounds):
        for name in draw.rng.sample(names, len(names)):
            arguments: Arguments = [], {}
            try:
                arguments = METHODS[name][1](draw)
                answer = getattr(client, name)(*arguments[0], **arguments[1])
                answer = list(answer) if isinstance(answer, Iterator) else answer
            except Exception as error:  # noqa: BLE001 - the other ledger must raise the same
                answer = error
            yield name, arguments, answer
