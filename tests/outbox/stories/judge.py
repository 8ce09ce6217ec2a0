"""Plays a story with the real outbox and with the model, and returns their differences."""

import threading
from collections import Counter

from raftpay import Account, OperatorAction, Transfer
from raftpay.testing import InMemoryClient
from tests.outbox.stories.model import Model
from tests.outbox.stories.plot import ACCOUNTS, TAKEN, Add, Break, Lock, Outside, Plot, Prune, Send
from tests.outbox.stories.program import CALLBACK_ERROR

# A call that has not ended by then counts as waiting for ever.
PATIENCE_S = 20
_ROUNDS_MAX = 200
_HANDLER_OF = {"transfer.made": "count_payment", "hold.placed": "count_hold"}


def faults_of(seed, stage):
    """Return what is wrong in the story with this seed."""
    prefix = f"s{seed}:"
    with stage.story(prefix) as ledger, InMemoryClient() as models_ledger:
        for each in (ledger, models_ledger):
            each.create_accounts([Account(prefix + name, "EUR") for name in ACCOUNTS]).raise_for_refusal()
            each.operate(OperatorAction.FREEZE, f"{prefix}frozen").raise_for_refusal()
            each.create(Transfer(prefix + TAKEN, f"{prefix}bank", f"{prefix}shop", 1)).raise_for_refusal()
        story = Story(stage, ledger, Model(models_ledger, prefix))
        for step in Plot(seed, prefix).steps:
            story.take(step)
        story.finish()
        return story.faults


class Story:
    def __init__(self, stage, ledger, model):
        self.faults = []
        self._stage = stage
        self._ledger = ledger
        self._model = model
        self._entries = {}
        self._broken = frozenset()
        # The cursors from which the old and the new code want their events.
        self._wanted_from = {"count_payment": ledger.changes_page("end").cursor}
        self._send(Send("old worker"))

    def _expect(self, what, found, expected):
        if found != expected:
            self.faults.append(f"{what}: found {found}, expected {expected}")

    def take(self, step):
        match step:
            case Add():
                self._add(step)
            case Send():
                self._send(step)
            case Break(ids):
                self._broken = ids
            case Lock():
                self._lock(step)
            case Outside(request):
                for ledger in (self._ledger, self._model.ledger):
                    ledger.create(request).raise_for_refusal()
            case Prune():
                self._send(Send("old pruner"))
                self._stage.stop("old pruner")

    def _note_work_of(self, process):
        """A handler wants all events from the moment that its code has added an entry or done a worker's round."""
        if process.startswith("new") and "count_hold" not in self._wanted_from:
            self._wanted_from["count_hold"] = self._ledger.changes_page("end").cursor

    def _add(self, step):
        is_refused = any(map(self._model.refuses, step.orders))
        for added in self._stage.call_together(step.processes, "add", step, self._entries):
            self._expect(f"whether {step.orders} is refused", added is None, is_refused)
            if added and step.commits and not is_refused:
                self._note_work_of(step.processes[0])
                for id_, entry in added.items():
                    self._expect(f"the entry of {id_}", entry.number, self._entries.setdefault(id_, entry).number)
        if step.commits and not is_refused:
            for order in step.orders:
                self._model.add(order)

    def _end_pauses(self):
        """No story waits for the retry of a failed entry, or for a dead worker's lease."""
        self._stage.sql("UPDATE raftpay_outbox SET due_at = added_at WHERE due_at IS NOT NULL")

    def _send(self, step, timeout_s=PATIENCE_S):
        if step.id is None:
            self._end_pauses()
        answer = self._stage.call(step.process, "send", step, self._entries.get(step.id), self._broken, timeout_s)
        if step.id is None and step.fault is None:
            self._note_work_of(step.process)
        if step.id is not None and answer is not None and answer.state != "waiting":
            self._expect(f"what a caller is told about {step.id}", answer.state, self._model.states[step.id])
        return answer

    def _lock(self, step):
        locked, other = step.locked.request.id, step.other.request.id
        self._add(Add(("old web",), (step.locked, step.other)))
        with self._stage.lock(locked) as release:
            (timer := threading.Timer(PATIENCE_S, release)).start()
            self._expect("an entry behind a lock", self._send(Send("old web", locked), 0.05).state, "waiting")
            if self._stage.has_row_locks:
                self._send(Send("old worker"))
                self._expect("another entry", self._send(Send("old web", other)).state, "done")
                failing = [entry.request_id for entry in self._stage.call("old web", "health").failing]
                self._expect("whether the health shows a lock", locked in failing, expected=True)
            self._expect("whether all calls have ended while a lock was held", timer.is_alive(), expected=True)
            timer.cancel()
            timer.join()

    def finish(self):
        """Mend the handlers, let the workers finish, side by side if they can, and compare everything."""
        self._broken = frozenset()
        for _ in range(_ROUNDS_MAX):
            if self._stage.has_row_locks:
                self._end_pauses()
                self._stage.call_together(["old worker", "new worker"], "send", Send(""), None, self._broken, 0)
            if not self._send(Send("new worker")):
                break
        self._compare_rows()
        self._compare_ledgers()

    def _compare_rows(self):
        sql, model = self._stage.sql, self._model
        calls = sql("SELECT handler, id FROM calls ORDER BY number")
        self.faults += model.handle_all(calls)
        self._compare_events(Counter(call for call in calls if call[0] in _HANDLER_OF.values()))
        entries = sql("SELECT request_id, state FROM raftpay_outbox WHERE kind = 'request'")
        self._expect("the entries", sorted(entries), sorted(model.states.items()))
        self._expect("the credits", dict(sql("SELECT id, credits FROM customers")), model.credits)
        rows = {id_: (state, mark) for id_, state, mark in sql("SELECT id, state, mark FROM orders")}
        self._expect("the orders", sorted(rows.items()), sorted(model.rows.items()))
        self._expect("the second database", sql("SELECT id FROM audit", self._stage.second), [])
        traces = Counter(self._stage.traces.read_text().splitlines())
        self._expect("the logged errors of callbacks", traces.pop(CALLBACK_ERROR, 0), model.failed_callbacks)
        self._expect("the callbacks", traces, model.callbacks)
        health, reviews = self._stage.call("new worker", "health"), [*model.states.values()].count("review")
        self._expect("the backlog", (health.waiting, health.failing), (0, []))
        self._expect("the reviews", (health.review, health.is_ok), (reviews, not reviews))

    def _compare_events(self, calls):
        self._expect("the events that were handled twice", [call for call, count in calls.items() if count > 1], [])
        for handler, cursor in self._wanted_from.items():
            events = self._ledger.changes(cursor, follow=False, internal=False)
            wanted = [(handler, event.transfer.id) for event in events if _HANDLER_OF.get(event.kind) == handler]
            self._expect("the events that were dropped", [call for call in wanted if call not in calls], [])

    def _compare_ledgers(self):
        model = self._model
        ids = [model.prefix + name for name in ACCOUNTS]
        ids += [id_ for id_, order in model.orders.items() if isinstance(order.request, Account)]

        def balances(ledger):
            return [
                account and (account.id, account.debits_posted, account.credits_posted, account.debits_pending)
                for account in ledger.lookup_accounts(ids)
            ]

        self._expect("the balances", balances(self._ledger), balances(model.ledger))
