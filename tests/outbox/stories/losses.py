"""Random stories in which a ledger loses the payments of one or two applications, once or several times.

After each loss, `raftpay reconcile` repairs one copy of the recovered ledger, and the outboxes another. The operator
answers the questions of both alike. The two copies must then have the same balances, value dates and freezes.
"""

import re
import shutil
from collections import Counter
from contextlib import ExitStack, closing, suppress
from datetime import UTC, datetime
from functools import partial
from itertools import count
from random import Random
from types import SimpleNamespace
from unittest.mock import patch

from raftpay import (
    Account,
    AccountFlag,
    AccountsQuery,
    Transaction,
    Transfer,
    TransferFlag,
    TransferQuery,
)
from raftpay.model import AMOUNT_MAX, TIME_MAX
from raftpay.model.audit import audit_id
from raftpay.model.flags import PENDING, VOID
from raftpay.model.late_captures import without_marks
from raftpay.outbox import Freeze, OutboxError
from raftpay.outbox.entries import transfers_in
from raftpay.recovery.reconcile.loss_record import record_omission
from raftpay.recovery.reconcile.mistakes import MistakeFilter
from raftpay.recovery.reconcile.plan import PlanOptions
from raftpay.recovery.reconcile.planner import all_missing
from raftpay.recovery.reconcile.replay import replay_plan, summarize_plan
from raftpay.testing import AsyncInMemoryClient, InMemoryClient
from tests.outbox.application import NotingApplication, create_tables
from tests.outbox.recoverable import RecoverableLedger
from tests.outbox.stories.bare import BareApplication

NO_OVERDRAFT = AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS
KINDS_OF_LOSS = ("tail", "tail", "chosen point", "chosen point", "rollback", "waived")
EVENT_KINDS = ("transfer.made", "hold.posted", "hold.expired")
PAUSES_S = (0, 0, 0, 1, 40, 700, 50_000)
TIMEOUTS_S = (0, 30, 600, 100_000)
PREFIXES = ("ann", "cho", "new", "sales")
ROUNDS_MAX = 300


class Disagreement(Exception):
    pass


def expect(what, found, expected):
    if found != expected:
        if isinstance(found, dict):
            keys = [key for key in {*found, *expected} if found.get(key) != expected.get(key)]
            found, expected = ({key: side.get(key) for key in keys} for side in (found, expected))
        raise Disagreement(f"{what}: found {found}, expected {expected}")


class Requests:
    """Draws what applications send. Many of the requests are refused, which does no harm."""

    def __init__(self, dice):
        self.dice = dice
        self.customers = ["ann", "bob", "cho"]
        self.holds, self.payments, self.transactions = ["none"], ["none"], ["none"]
        self._numbers = count(1)

    def draw(self):
        dice, id_ = self.dice, f"{self.dice.choice('xy')}-{next(self._numbers)}"
        customer, amount = dice.choice(self.customers), dice.choice((10, 30, 50, 100))
        payee = dice.choice([name for name in ("sales", *self.customers) if name != customer])
        hold, timeout_s = dice.choice(self.holds[-3:]), dice.choice(TIMEOUTS_S)
        match dice.choices(range(13), (5, 5, 5, 3, 2, 1, 1, 2, 2, 1, 1, 1, 2))[0]:
            case 0:
                return self._note(self.payments, Transfer(id_, "bank", customer, amount))
            case 1:
                return self._note(self.payments, Transfer(id_, customer, payee, amount))
            case 2:
                return self._note(self.holds, Transfer.hold(id_, customer, payee, amount, timeout_s=timeout_s))
            case 3:
                return self._note(self.payments, Transfer.capture(id_, hold, dice.choice((None, 10))))
            case 4:
                return self._note(self.payments, Transfer.capture(id_, hold, 5, keep_rest=True))
            case 5:
                return Transfer.void(id_, hold)
            case 6:
                return Transfer(id_, "", "", amount, flags=TransferFlag.ADJUST, target_id=hold, timeout_s=timeout_s)
            case 7:
                return Transfer.refund(id_, dice.choice(self.payments[-4:]), dice.choice((None, 5)))
            case 8:
                self.holds.append(f"{id_}/1")
                legs = [
                    Transfer("", "bank", customer, amount),
                    Transfer.hold("", customer, payee, 10, timeout_s=timeout_s),
                ]
                return self._note(self.transactions, Transaction(id_, legs[: dice.randint(1, 2)]))
            case 9:
                return Transaction(id_, reverses=dice.choice(self.transactions[-2:]))
            case 10:
                return Transfer(id_, customer, payee, None, flags=TransferFlag.TAKE_REST)
            case 11:
                self.customers.append(f"new{id_}")
                return Account(f"new{id_}", "EUR", flags=NO_OVERDRAFT)
        return self.freeze()

    def freeze(self):
        customer, only = self.dice.choice(self.customers), self.dice.choice(("", "debits", "credits"))
        if self.dice.random() < 0.6:
            return Freeze(customer, frozen=False, only=only)
        return Freeze(customer, only=only, reason=self.dice.choice(("", "fraud", "court order")))

    @staticmethod
    def _note(ids, request):
        ids.append(request.id)
        return request


class LossStory:
    """`seen` counts the situations that have occurred, so that a test can check that the stories reach them."""

    def __init__(self, seed, apps, ledger, seen):
        self.dice = Random(seed)
        self.apps, self.ledger, self.seen = apps, ledger, seen
        self.requests = Requests(self.dice)
        self.entries = []
        # Only `reconcile` could bring these back, so it is told to leave them out.
        self.operators_changes = set()

    def play(self):
        with InMemoryClient(self.ledger) as client:
            customers = [Account(name, "EUR", flags=NO_OVERDRAFT) for name in self.requests.customers]
            client.create_accounts([*customers, *(Account(name, "EUR") for name in ("bank", "sales", "late"))])
        first_cut = 0
        for _ in range(self.dice.choices((1, 2, 3), (7, 2, 1))[0]):
            self.act(self.dice.randint(0, 8))
            self.operate()
            # A later loss may also take some of what has come back from an earlier one.
            cut = self.dice.choice(
                (len(self.ledger.log), self.dice.randint(first_cut or len(self.ledger.log), len(self.ledger.log)))
            )
            self.act(self.dice.randint(3, 16))
            first_cut = self.lose(cut)

    def act(self, request_count, draw=None):
        for _ in range(request_count):
            self.ledger.advance(self.dice.choice(PAUSES_S))
            app, request = self.dice.choice(self.apps), (draw or self.requests.draw)()
            if self.dice.random() < 0.1:
                self.ledger.lose_next_reply()
            if self.dice.random() < 0.2:
                with app.transaction() as tx:
                    (entry,) = app(app.outbox.add_many(tx, [request], then=app.handler))
            else:
                entry = app.add(request)
            self.entries.append((app, entry))
            while app.wait(entry).state == "waiting":
                pass
        for app in self.apps:
            # After a rollback that nobody has noticed, a worker stops if the ledger lacks its cursor.
            with suppress(OutboxError):
                app.work()

    def operate(self):
        """An operator freezes or unfreezes an account, sometimes."""
        if self.dice.random() < 0.4:
            freeze = self.requests.freeze()
            with InMemoryClient(self.ledger) as client:
                outcome = client.operate(freeze.action, freeze.id, only=freeze.only, reason=freeze.reason)
            self.operators_changes.add(audit_id(outcome.timestamp))

    def lose(self, cut):
        """Play one loss, and return the number of commands after which the next one may begin."""
        ledger, kind = self.ledger, self.dice.choice(KINDS_OF_LOSS)
        self.seen[kind] += 1
        old = ledger.twin()
        ledger.roll_back(cut)
        if kind == "rollback":
            self.act(self.dice.randint(0, 3), lambda: Transfer(f"later-{len(self.entries)}", "bank", "sales", 1))
        ledger.advance(self.dice.choice(PAUSES_S))
        ledger.recover(chosen_point="--to-index 1" * (kind == "chosen point"), knows_start=kind != "rollback")
        self.operate()
        expected = ledger.twin()
        lost = [entry for _, entry in self.entries if has(old, entry) and not has(ledger, entry)]
        mistakes = self.name_mistakes(lost) if kind == "chosen point" else []
        self.reconcile(old, expected, mistakes)

        late = [
            app.add(Transfer(f"late-{len(ledger.log)}-{len(self.entries)}-{n}", "late", "bank", 1))
            for n, app in enumerate(self.apps)
        ]
        self.entries += zip(self.apps, late, strict=True)
        for app in self.apps:
            app.work()
        # Closing the loss ends the turns too, so the operator does that early only for a single application.
        if kind == "waived" and len(self.apps) == 1:
            ledger.waive()
        ledger.admit()
        admitted = len(ledger.log)
        self.repeat(old, expected, mistakes)
        self.compare(expected, lost, late)
        self.compare_tables(self.dice.choice(self.apps))
        ledger.waive()
        return admitted

    def name_mistakes(self, lost):
        payments = [entry.request_id for entry in lost if isinstance(entry.request, Transfer | Transaction)]
        if not payments:
            return []
        id_ = self.dice.choice(payments)
        # The prefix "lat" would also give up the new payments that wait, whose order the story compares.
        prefix = id_ if id_.startswith("late") else f"{id_[:3]}*"
        return self.dice.choice(([id_], [id_], [prefix], ["cho"], []))

    def reconcile(self, old, new, mistakes):
        """Run `raftpay reconcile --apply` until it has nothing left. A coin decides what it leaves to the operator."""
        include, skip = set(), set(self.operators_changes)
        with InMemoryClient(new) as client:
            mistake_filter = partial(MistakeFilter, [], known=mistakes, has_no_more=True) if mistakes else lambda: None
            while True:
                now_ns = client.clock().time
                choices = {"mistake_filter": mistake_filter, "include": set(include), "skip": set(skip)}
                options = PlanOptions(certain_until=TIME_MAX, now_ns=now_ns, trusts_ids=True, **choices)
                plan = partial(all_missing, old.state, None, client, options)
                if left := summarize_plan(plan()).left:
                    item = left[0]
                    is_owed = "add --include" in item.why and (not item.records or self.dice.random() < 0.6)
                    self.seen["a payment that depended on a mistake"] += bool(item.records and "mistake" in item.why)
                    (include if is_owed and item.ids[0] not in include else skip).add(item.ids[0])
                elif refused := replay_plan(plan, client, planned_at=now_ns, keeps_going=False, try_approve=bool):
                    self.seen["a refused repeat"] += 1
                    skip.add(refused[0].ids[0])
                else:
                    return

    def repeat(self, old, expected, mistakes):
        """Let the outboxes work in turns, and answer their questions as the operator has answered before."""
        is_recorded = bool(mistakes) and self.dice.random() < 0.5
        if is_recorded:
            with InMemoryClient(self.ledger) as client:
                lost_id = self.ledger.losses[-1].bootstrap_id
                record_omission(client, SimpleNamespace(ledger=old.state, founding_id=lost_id), mistakes)
        paused = self.dice.sample(self.apps, len(self.apps))
        for _ in range(ROUNDS_MAX):
            if not paused:
                break
            app = paused.pop(0)
            if self.dice.random() < 0.1:
                self.ledger.lose_next_reply()
                app(app.outbox.work())
                self.ledger._failures.clear()
            app(app.outbox.work())
            if pause := app.health().pause:
                paused.append(app)
                self.answer(app, pause, expected, [] if is_recorded else mistakes)
        else:
            raise Disagreement(f"still paused: {[app.health().pause for app in self.apps]}")
        for app in self.apps * 2:
            app.work()

    def answer(self, app, pause, expected, mistakes):
        resolve = app.outbox.resolve_loss
        if "name what must stay out" in pause:
            missing = app(app.outbox.missing())
            names = []
            if len(self.apps) > 1:
                # An outbox does not see how money went through the other application's payments.
                names += [entry.request_id for entry in missing if entry.kind == "request" and not has(expected, entry)]
            try:
                app(resolve(give_up=[*mistakes, *names]))
            except OutboxError as error:
                if "matches no entry" not in str(error):
                    raise
                app(resolve(give_up=names))
        elif doubted := re.search(r"depended on a mistake: (\S+)", pause):
            (entry,) = [entry for entry in app(app.outbox.missing()) if entry.request_id == doubted[1]]
            self.seen["a question of the outbox"] += 1
            app(resolve(give_up=[], include=[doubted[1]]) if has(expected, entry) else resolve(give_up=[doubted[1]]))
        elif refused := re.search(r"not back: (\S+): ", pause):
            entry = app(app.outbox.missing())[0]
            if not has(expected, entry):
                app(resolve(give_up=[refused[1]]))
            elif not ("exceeds_" in pause and self.try_release_holds(expected)):
                raise Disagreement(f"`reconcile` has brought back what the outbox cannot: {pause}")
        self.seen["a wait for the other outbox"] += "Another application" in pause

    def try_release_holds(self, expected):
        """Remove the cause of a pause: end the holds that have come back only to expire later.

        `reconcile` sees that nothing will capture such a hold, and frees its money at once. An outbox does not see the
        other application's requests, so it keeps the hold up to its original deadline.
        """
        missing = [entry for app in self.apps for entry in app(app.outbox.missing())]
        needed = {leg.target_id for entry in missing for leg in transfers_in(entry.request)}
        holds = sorted(holds_of(self.ledger, "pending") & holds_of(expected, "expired") - needed)
        self.seen["a hold that the operator has released"] += bool(holds)
        with InMemoryClient(self.ledger) as client:
            client.create_transfers([Transfer.void(f"release-{id_}", id_) for id_ in holds])
        return bool(holds)

    def compare(self, expected, lost, late):
        found = books_of(self.ledger)
        expect("the books", found, books_of(expected))
        with InMemoryClient(self.ledger) as client:
            back = filter(None, client.lookup_transfers([entry.request_id for entry in lost]))
            new = client.lookup_transfers([entry.request_id for entry in late])
            last_repeat = max((record.timestamp for record in back), default=0)
            expect("new payments come last", [record.timestamp > last_repeat for record in new], [True] * len(new))
            events = events_for_handlers(list(client.changes("start", follow=False, internal=False)))
        self.seen["a value date"] += any(facts[-1] for facts in found.values() if facts[0] == "payment")
        for app in self.apps:
            heard = app.handled()
            handled = Counter(what for what in heard if what.startswith(EVENT_KINDS))
            handled.subtract(what.removeprefix("undo ") for what in heard if what.startswith("undo "))
            expect("the handled events", {what: n for what, n in handled.items() if n}, dict(events))
            for entry in (entry for owner, entry in self.entries if owner is app and entry.kind == "request"):
                states = [what.split()[1] for what in heard if what.split()[0] == entry.request_id]
                if isinstance(entry.request, Account):
                    states = states[:1] + ["lost"] * (app(app.outbox.get(entry.request_id)).state == "lost")
                if states[0] == "done":
                    expect(
                        f"the handler of {entry.request_id}",
                        states,
                        ["done"] + ["lost"] * (not has(self.ledger, entry)),
                    )
                    self.seen["a payment that was given up"] += "lost" in states

    def compare_tables(self, app):
        """The table has the ledger's balances, and `check` lists exactly what others have sent."""
        report = app(app.outbox.check(datetime.fromtimestamp(0, UTC)))
        with InMemoryClient(self.ledger) as client:
            accounts = client.list_accounts(AccountsQuery(limit=1000)).items
            transfers = client.query_transfers(TransferQuery(limit=1000)).items
        rows = "id || ' ' || balance || ' ' || debits_pending || ' ' || credits_pending || ' ' || status"
        expect(
            "the table of balances",
            sorted(app.sql(f"SELECT {rows} FROM raftpay_balance")),
            sorted(
                f"{one.id} {one.balance} {one.debits_pending} {one.credits_pending} {one.status}"
                for one in accounts
                if one.id.startswith(PREFIXES)
            ),
        )
        others = {entry.request_id for owner, entry in self.entries if owner is not app}
        others |= {one.id for one in transfers if one.id.startswith("release-")}
        unexplained = {
            ("unexplained", id_)
            for one in transfers
            if (id_ := one.transaction_id or one.id) in others and not one.is_successor
            if one.debit_account.startswith(PREFIXES) or one.credit_account.startswith(PREFIXES)
        }
        expect("the check", {(difference.kind, difference.id) for difference in report.differences}, unexplained)


def has(ledger, entry):
    state, request = ledger.state, entry.request
    if isinstance(request, Freeze):
        return False
    if isinstance(request, Account):
        return state.queries.has_account(request.id)
    look_up = state.lookup_transfers if isinstance(request, Transfer) else state.lookup_transactions
    return look_up([request.id]) != [None]


def events_for_handlers(events):
    """A late capture counts as a capture. If nothing is left after it, its hold does not count as expired."""
    late = [
        capture
        for event in events
        if event.kind == "transfer.made" and (capture := without_marks(event.transfer)).hold_id
    ]
    kinds = {("transfer.made", capture.id): "hold.posted" for capture in late}
    taken = Counter()
    for capture in late:
        taken[capture.hold_id] += capture.amount if capture.flags & TransferFlag.KEEP_REST else AMOUNT_MAX
    expired = [event.transfer for event in events if event.kind == "hold.expired"]
    ended = {hold.hold_id for hold in expired if hold.hold_id in taken and taken[hold.hold_id] >= hold.amount}
    return Counter(
        f"{kinds.get((event.kind, event.transfer.id), event.kind)} {event.transfer.id}"
        for event in events
        if event.kind in EVENT_KINDS and not (event.kind == "hold.expired" and event.transfer.hold_id in ended)
    )


def holds_of(ledger, status):
    with InMemoryClient(ledger) as client:
        transfers = client.query_transfers(TransferQuery(limit=1000)).items
        holds = client.lookup_transfers([record.hold_id for record in transfers if record.flags & PENDING])
    return {hold.id for hold in holds if hold.pending_status == status}


def books_of(ledger):
    with InMemoryClient(ledger) as client:
        accounts = client.list_accounts(AccountsQuery(limit=1000)).items
        transfers = client.query_transfers(TransferQuery(limit=1000)).items
    late = sum(record.amount for record in transfers if record.debit_account == "late")
    books = {
        f"account {one.id}": (
            one.balance + late * ((one.id == "late") - (one.id == "bank")),
            one.debits_pending,
            one.credits_pending,
            one.status,
            one.freeze_only,
            one.freeze_reason,
        )
        for one in accounts
        if " " not in one.id
    }
    return books | {
        one.id: ("payment", one.debit_account, one.credit_account, one.amount, one.value_date)
        for one in transfers
        if one.amount and not one.flags & (PENDING | VOID) and one.debit_account != "late"
    }


def loss_faults_of(seed, adapter, folder, seen):
    """Play the story with this seed, and return what went wrong."""
    if not (template := folder / f"{adapter}.db").exists():
        create_tables("blocking" if adapter == "bare" else adapter, f"sqlite:///{template}")
    ledger = RecoverableLedger(now=datetime(2127, 1, 30, 20, tzinfo=UTC))
    with (
        ExitStack() as stack,
        patch("raftpay.outbox.worker._CHECK_S", 0),
        patch("raftpay.outbox.repeats._PATIENCE_S", 0),
    ):
        apps = []
        for name in "ab"[: Random(seed).choice((1, 2, 2))]:
            url = f"sqlite:///{shutil.copy(template, folder / f'{name}.db')}"
            app = (BareApplication if adapter == "bare" else NotingApplication)(
                adapter,
                url,
                lambda is_async: (AsyncInMemoryClient if is_async else InMemoryClient)(ledger),
                balances=PREFIXES,
            )
            apps.append(stack.enter_context(closing(app)))
            app.subscribe(*EVENT_KINDS)
        try:
            LossStory(seed, apps, ledger, seen).play()
        except Disagreement as error:
            return [str(error)]
    return []
