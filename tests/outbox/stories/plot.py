"""Draws the steps of a story from a seed.

An application runs as a web process and a worker of its old code. At some point its new code is deployed beside them.
The outbox may send entries of different keys in any order, so no outcome in a story depends on that order: whatever
spends from one wallet has one key, and so has whatever acts on one target.
"""

from dataclasses import dataclass, replace
from random import Random

from msgspec import structs

from raftpay import Account, AccountFlag, Condition, Transaction, Transfer, TransferFlag

CUSTOMERS = ("ann", "ben")
# What the manuals of SQLAlchemy and Django teach. Each shop and the model have a method of each name.
ACTIONS = (
    *("increment", "increment", "add", "add_under_lock", "copy", "refresh", "expire_all", "count"),
    *("bulk_update", "savepoint", "commit", "callback", "failing_callback", "follow_up", "bonus", "second_database"),
)
FAULTS = ("crash", "database_error", "crash_after_reply", "lost_reply", "lost_request")
# An id that the ledger has before the story begins, and the accounts that it has. One of them is frozen.
TAKEN = "taken"
ACCOUNTS = ("bank", "shop", "fees", "frozen")


@dataclass(frozen=True)
class Order:
    """A request with the arguments of `add`. `needs` is the id of an earlier order."""

    request: Account | Transfer | Transaction
    handler: str | None = None
    customer: str = CUSTOMERS[0]
    actions: tuple[str, ...] = ()
    key: str | None = None
    needs: str | None = None


@dataclass(frozen=True)
class Add:
    """One transaction. With several processes, each of them makes it at the same time."""

    processes: tuple[str, ...]
    orders: tuple[Order, ...]
    commits: bool = True


@dataclass(frozen=True)
class Send:
    """A `wait` for the entry `id`, or else a round of a worker. A fault in the database hits that `statement`."""

    process: str
    id: str | None = None
    fault: str | None = None
    statement: int = 0


@dataclass(frozen=True)
class Break:
    """From now on, the handlers of exactly these ids raise after their work."""

    ids: frozenset[str]


@dataclass(frozen=True)
class Lock:
    """Somebody holds a lock that the first order's handler needs, while both orders are added and sent."""

    locked: Order
    other: Order


@dataclass(frozen=True)
class Outside:
    """Another program pays."""

    request: Transfer


@dataclass(frozen=True)
class Prune:
    pass


def follow_up_of(order, action, prefix):
    """Return the order that a handler adds. All handlers of a customer add the same bonus."""
    id_ = f"{order.request.id}+fee" if action == "follow_up" else f"{prefix}bonus-{order.customer}"
    return Order(Transfer(id_, f"{prefix}bank", f"{prefix}fees", 1), "settle", order.customer, ("increment",))


class Plot:
    """`steps` has the story. All its ids in the ledger begin with `prefix`, so that stories can share a ledger."""

    def __init__(self, seed, prefix):
        self.random = Random(seed)
        self.prefix = prefix
        self.bank, self.shop, self.fees, self.frozen = (prefix + name for name in ACCOUNTS)
        self.steps = []
        self._count = 0
        self._orders = []
        self._processes = ["old web", "old worker"]
        length = self.random.randint(3, 9)
        deployed_at = self.random.randrange(length)
        for place in range(length):
            if place == deployed_at:
                self._processes += ["new web", "new worker"]
            draws = (self._add, self._repeat, self._work, self._break, self._outside, self._prune, self._lock)
            self.random.choices(draws, (40, 15, 20, 6, 10, 5, 2))[0]()

    def _new_id(self):
        self._count += 1
        return f"{self.prefix}{self._count}"

    def _any(self, job):
        return self.random.choice([name for name in self._processes if name.endswith(job)])

    def _send(self, process, id_=None):
        fault = self.random.choice(FAULTS) if self.random.random() < 0.3 else None
        self.steps.append(Send(process, id_, fault, self.random.randint(1, 24)))

    def _add(self):
        process, before = self._any("web"), len(self._orders)
        for _ in range(self.random.randint(1, 4)):
            self._orders.append(self._order(process))
        orders = tuple(self._orders[before:])
        if self.random.random() < 0.1:
            del self._orders[before:]
            self.steps.append(Add((process,), orders, commits=False))
            return
        # Both need the order's handler, so the second is the worker of the same code.
        twin = (process.replace("web", "worker"),) if self.random.random() < 0.2 else ()
        self.steps.append(Add((process, *twin), orders))
        if self.random.random() < 0.5:
            self._send(process, self.random.choice(orders).request.id)

    def _repeat(self):
        """Add an order again, or another request under its id, or one that `add` must refuse."""
        if not self._orders:
            return
        order = replace(self.random.choice(self._orders), handler="settle")
        match self.random.choices(("equal", "different", "maker only"), (6, 2, 1))[0]:
            case "different":
                is_account = isinstance(order.request, Account)
                other = Account(order.request.id, "USD") if is_account else self._gift(order.request.id, 12345)
                order = replace(order, request=other)
            case "maker only":
                flags = TransferFlag.PENDING | TransferFlag.MAKER_ONLY
                order = Order(Transfer(self._new_id(), self.bank, self.shop, 1, flags=flags))
        self.steps.append(Add((process := self._any("web"),), (order,)))
        if order.handler and self.random.random() < 0.5:
            self._send(process, order.request.id)

    def _work(self):
        self._send(self._any("worker"))

    def _break(self):
        self.steps.append(Break(frozenset(order.request.id for order in self._orders if self.random.random() < 0.4)))

    def _outside(self):
        id_ = self._new_id()
        hold = Transfer.hold(id_, self.bank, self.shop, 3, timeout_s=0)
        self.steps.append(Outside(self.random.choice([self._gift(id_, 2), hold])))

    def _prune(self):
        self.steps.append(Prune())

    def _lock(self):
        orders = [Order(self._gift(self._new_id(), 1), "settle", actions=("increment",)) for _ in range(2)]
        self._orders += orders
        self.steps.append(Lock(*orders))

    def _gift(self, id_, amount):
        return Transfer(id_, self.bank, self.shop, amount)

    def _order(self, process):
        random = self.random
        request, key = random.choices((self._plain, self._in_wallet, self._on_target, self._wrong), (4, 4, 3, 1))[0]()
        handler = random.choice(["settle", "settle", "settle", None, "settle_anew" if "new" in process else "settle"])
        actions = tuple(random.choices(ACTIONS, k=random.randint(1, 2)))
        needs = None
        if key is None and self._orders and random.random() < 0.15:
            needs = random.choice(self._orders).request.id
        return Order(request, handler, random.choice(CUSTOMERS), actions, key, needs)

    def _plain(self):
        id_, amount = self._new_id(), self.random.randint(5, 50)
        hold = Transfer.hold(id_, self.bank, self.shop, amount, timeout_s=0)
        legs = [self._gift("", amount), structs.replace(hold, id=self._new_id())]
        return self.random.choice([self._gift(id_, amount), hold, Transaction(id_, legs)]), None

    def _in_wallet(self):
        """The entry that opens a wallet has another key than the payments, which must wait for it all the same."""
        wallets = [order.request.id for order in self._orders if isinstance(order.request, Account)]
        if not wallets or self.random.random() < 0.15:
            return Account(self._new_id(), "EUR", flags=AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS), None
        wallet, id_, amount = self.random.choice(wallets), self._new_id(), self.random.randint(5, 50)
        requests = [
            Transfer(id_, self.bank, wallet, 2 * amount),
            Transfer(id_, wallet, self.shop, amount),
            Transaction(id_, [Transfer("", wallet, self.shop, amount), Transfer("", self.shop, self.fees, 1)]),
            Transaction(id_, [self._gift("", amount)], [Condition(wallet, balance_min=amount)]),
        ]
        return self.random.choice(requests), f"in {wallet}"

    def _on_target(self):
        """Capture, void or refund an earlier request or one of its legs, whether or not that can work."""
        targets = [order.request for order in self._orders if order.key is None]
        if not (targets := [target for target in targets if not isinstance(target, Account)]):
            return self._plain()
        whole, id_ = self.random.choice(targets), self._new_id()
        target, requests = whole.id, []
        if isinstance(whole, Transaction):
            target = self.random.choice([leg.id or f"{whole.id}/{place}" for place, leg in enumerate(whole.legs)])
            requests.append(Transaction(id_, reverses=whole.id))
        requests += [
            Transfer.capture(id_, target),
            Transfer.void(id_, target),
            Transfer.refund(id_, target, self.random.randint(1, 30)),
            Transaction(id_, [Transfer.capture("", target), Transfer("", self.shop, self.fees, 1)]),
        ]
        return self.random.choice(requests), f"on {whole.id}"

    def _wrong(self):
        id_, taken = self._new_id(), self.prefix + TAKEN
        requests = [
            self._gift(id_, -1),
            Transaction(id_, [self._gift("", -1)]),
            Transfer(id_, self.bank, f"{self.prefix}nobody", 1),
            Transfer(id_, self.bank, self.frozen, 1),
            self._gift(taken if all(order.request.id != taken for order in self._orders) else id_, 2),
        ]
        return self.random.choice(requests), id_
