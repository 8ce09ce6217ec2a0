"""The naive outbox. It does one thing at a time: it sends each id once, at once, and runs each handler alone.

Its ledger is one in memory, which has a model of its own. Its database is two dictionaries. It takes only one fact from
the real outbox, the order in which handlers committed, and checks that this order is allowed.
"""

from collections import Counter

from raftpay import Account, Transaction, TransferFlag
from tests.outbox.stories.plot import CUSTOMERS, follow_up_of

DECLINED = ("exceeds_credits", "exceeds_debits", "condition_not_met", "debit_account_frozen", "credit_account_frozen")
MODULUS = 1_000_003


def transfers_of(request):
    if isinstance(request, Account):
        return []
    return request.legs if isinstance(request, Transaction) else [request]


def made_by(request):
    legs = (leg.id or f"{request.id}/{place}" for place, leg in enumerate(transfers_of(request)))
    return {request.id, *legs}


def used_by(request):
    ids = {id_ for leg in transfers_of(request) for id_ in (leg.debit_account, leg.credit_account, leg.target_id)}
    if isinstance(request, Transaction):
        ids |= {request.reverses, *(condition.account_id for condition in request.conditions)}
    return ids


class Model:
    def __init__(self, ledger, prefix):
        self.ledger = ledger
        self.prefix = prefix
        self.orders = {}
        self.keys = {}
        self.states = {}
        # For each id, the ids whose handlers must have run before its own.
        self.after = {}
        self.credits = dict.fromkeys(CUSTOMERS, 0)
        # The state and the mark of each order's row.
        self.rows = {}
        self.callbacks = Counter()
        self.failed_callbacks = 0

    def refuses(self, order):
        first = self.orders.get(order.request.id, order)
        is_for_one_sender = any(leg.flags & TransferFlag.MAKER_ONLY for leg in transfers_of(order.request))
        return first.request != order.request or is_for_one_sender

    def add(self, order):
        id_ = order.request.id
        if id_ in self.orders:
            return
        self.keys[id_] = self.keys[order.needs] if order.needs else order.key or id_
        self.after[id_] = {
            other
            for other, earlier in self.orders.items()
            if self.keys[other] == self.keys[id_] or made_by(earlier.request) & used_by(order.request)
        }
        self.orders[id_] = order
        self.rows[id_] = ("waiting", 0)
        needed = self.states[order.needs] if order.needs else "done"
        if needed != "done":
            self.states[id_] = "review" if needed == "review" else "cancelled"
        elif outcome := self.ledger.create(order.request):
            self.states[id_] = "done"
        else:
            self.states[id_] = "declined" if outcome.result.wire_name in DECLINED else "review"

    def handle_all(self, calls):
        """Run the handlers in this order, and return what is wrong with it. A call is a handler's name and an id."""
        faults, handled = [], set()
        for handler, id_ in calls:
            if not handler.startswith("settle"):
                self.credits[CUSTOMERS[0]] += 10
            elif id_ in handled or id_ not in self.orders or self.orders[id_].handler != handler:
                faults.append(f"{handler} has run for {id_} once too often")
            else:
                if early := {other for other in self.after[id_] if self.orders[other].handler} - handled:
                    faults.append(f"{id_} has overtaken {sorted(early)}")
                handled.add(id_)
                self._settle(self.orders[id_])
        unhandled = [id_ for id_, order in self.orders.items() if order.handler and id_ not in handled]
        return faults + [f"the handler of {id_} has not run" for id_ in unhandled]

    def _settle(self, order):
        id_, customer, mark = order.request.id, order.customer, 0
        self.rows[id_] = (self.states[id_], mark)
        for action in order.actions:
            match action:
                case "increment" | "add" | "add_under_lock" | "commit":
                    self.credits[customer] += 10
                case "copy" | "refresh" | "expire_all":
                    mark = self.credits[customer]
                case "bulk_update":
                    self.credits = {name: (2 * credits + 1) % MODULUS for name, credits in self.credits.items()}
                case "count":
                    mark = sum(state == "done" for state, _ in self.rows.values())
                case "callback":
                    self.callbacks[id_] += 1
                case "failing_callback":
                    self.failed_callbacks += 1
                    self.callbacks[id_] += 1
                case "follow_up" | "bonus":
                    self.add(follow_up_of(order, action, self.prefix))
                case _:
                    assert action in ("savepoint", "second_database")  # One is rolled back, the other is refused.
        self.rows[id_] = (self.states[id_], mark)
