"""Summarizes a plan from planner.py, and sends it to the new ledger.

`raftpay reconcile --apply` first shows the operator the result of `summarize_plan`, and then calls `replay_plan`. That
sends the items in batches. Each item has a `Step`, which is a lost request with its original caller. If the new ledger
changes in a way that outdates the plan, `replay_plan` makes a new plan and continues with that one.

A plan also has *refused ids*, which the old ledger had spent on refusals. Their steps (`SpendId`) spend them again in
the new ledger, so that they can never succeed there.

ledger/rules/replays.py has the rules by which the nodes apply the replayed requests.
"""

from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import islice
from typing import IO, Final

import msgspec

from raftpay.core.ledger.rules.replays import AHEAD, MALFORMED, STALE
from raftpay.errors import OutcomeUnknown
from raftpay.model import (
    Access,
    AuditEvent,
    ChangeFreeze,
    CreateAccounts,
    FreezeAccount,
    Operate,
    SetSetting,
    UpdateAccount,
)
from raftpay.model.results import (
    AccessResult,
    CreateAccountResult,
    CreateTransferResult,
    OperatorResult,
    Result,
    SettingResult,
)
from raftpay.model.types import SpendId, Step
from raftpay.recovery.reconcile.comparison import is_conclusion
from raftpay.recovery.reconcile.plan import LiveLedger, PlanItem, PlanVerdict
from raftpay.recovery.reconcile.planner import CLOSINGS
from raftpay.recovery.reconcile.report import FindingTotals

# One request replays at most this many accounts or transfers, or one longer chain. Nodes apply replays in Python, which
# is slow.
_ITEMS_MAX: Final = 1000
_BYTES_MAX: Final = 1 << 19
# `replay_plan` makes at most this many plans. It needs a new one after a lost reply or a concurrent change.
_PLANS_MAX: Final = 10
# The enum that names the result numbers of each kind of request. For any other kind it is CreateTransferResult.
_RESULTS: Final[dict[type, type[Result]]] = {
    CreateAccounts: CreateAccountResult,
    Operate: OperatorResult,
    FreezeAccount: OperatorResult,
    ChangeFreeze: OperatorResult,
    UpdateAccount: OperatorResult,
    Access: AccessResult,
    SetSetting: SettingResult,
}
_OTHER_RESULTS: Final = {AHEAD: "it is dated after the nodes' clocks", MALFORMED: "it is malformed"}

# Returns whether a batch may still be sent (newer_decisions.py).
_Approval = Callable[[Sequence[PlanItem]], bool]


@dataclass(slots=True)
class PlanSummary:
    """Counts what a plan would bring back, and lists what it would not."""

    # The totals of the lost items that can be replayed, keyed by kind.
    kinds: dict[str, FindingTotals] = field(default_factory=lambda: defaultdict(FindingTotals))
    # The ids of all items that can come back, if `summarize_plan` was called with `with_ids`.
    ids: list[str] = field(default_factory=list)
    # The items that a person must decide about, and those that are left out on purpose.
    left: list[PlanItem] = field(default_factory=list)
    omitted: list[PlanItem] = field(default_factory=list)

    @property
    def count(self) -> int:
        return sum(tally.count for tally in self.kinds.values())


def spool_plan(file: IO[bytes], items: Iterator[PlanItem]) -> Iterator[PlanItem]:
    """Yield the plan's items and write them to `file`, because reading them back is much faster than planning again."""
    while page := list(islice(items, _ITEMS_MAX)):
        file.write(msgspec.json.encode(page) + b"\n")
        yield from page


def read_spooled_plan(file: IO[bytes]) -> Iterator[PlanItem]:
    file.seek(0)
    for line in file:
        yield from msgspec.json.decode(line, type=list[PlanItem])


def summarize_plan(items: Iterable[PlanItem], *, with_ids: bool = False) -> PlanSummary:
    plan = PlanSummary()
    is_payment_left = False
    for item in items:
        if item.verdict is PlanVerdict.LEFT:
            plan.left.append(item)
            is_payment_left |= bool(item.records)
        elif item.verdict is PlanVerdict.OMITTED:
            plan.omitted.append(item)
        elif is_payment_left and _marks_file_complete(item):
            continue  # No payment file is marked as complete while a payment is left to the operator.
        else:
            tally = plan.kinds[item.kind]
            names = item.ids if item.kind == "accounts" else [item.what or item.ids[0]]
            for name in names:
                tally.add(name)
            for record in item.records:
                tally.add_amount(record.currency, record.amount)
            if with_ids:
                plan.ids += item.ids
    return plan


def dropped_since(plan: PlanSummary, rest: PlanSummary, items: Iterable[PlanItem]) -> PlanSummary:
    """Summarize the items that the first `plan` would have replayed, but that the later plan `rest` leaves out.

    That happens only if the new ledger changed in between. `items` are the first plan's items, and are read only then.
    """
    dropped = _staying_out(rest) - _staying_out(plan)
    if not dropped:
        return PlanSummary()
    return summarize_plan((item for item in items if tuple(item.ids) in dropped), with_ids=True)


def _staying_out(plan: PlanSummary) -> set[tuple[str, ...]]:
    """Return the ids of each item that this plan does not replay."""
    return {tuple(item.ids) for item in (*plan.left, *plan.omitted)}


def _marks_file_complete(item: PlanItem) -> bool:
    """Return whether the item marks a payment file as complete. It must wait until all the file's payments are back."""
    return any(map(is_conclusion, item.records))


def replay_plan(
    plan: Callable[[], Iterable[PlanItem]],
    new: LiveLedger,
    *,
    planned_at: int,
    keeps_going: bool,
    try_approve: _Approval,
) -> list[PlanItem]:
    """Send the plan's items to the new ledger, and return those that it refused. Their ids stay unused.

    This stops at the first refusal unless `keeps_going` is set. `plan` makes a fresh plan from the current ledgers.
    `planned_at` is the new ledger's time before planning. A batch that `try_approve` declines causes a new plan.
    Raises ClientError; it is always safe to call this again.
    """
    for _ in range(_PLANS_MAX):
        sender = _Sender(new, planned_at, try_approve, keeps_going=keeps_going)
        for batch in _batches(plan()):
            if not sender.send(batch):
                break
        if not sender.is_stale:
            return sender.refused
        planned_at = sender.planned_at
    raise OutcomeUnknown(
        "replies keep getting lost, or somebody else reconciles or changes the same things",
        "Run the same command again",
    )


def _batches(items: Iterable[PlanItem]) -> Iterator[list[PlanItem]]:
    """Group the items that can be replayed into batches that each fit into one request."""
    batch = list[PlanItem]()
    item_count = 0
    size_bytes = 0
    is_payment_left = False
    for item in items:
        if item.verdict is PlanVerdict.LEFT and item.records:
            is_payment_left = True
        # An item has no step if it is left to the operator or omitted.
        if item.step is None or (is_payment_left and _marks_file_complete(item)):
            continue
        step_bytes = len(msgspec.msgpack.encode(item.step))
        weight = item.step.weight
        is_full = item_count + weight > _ITEMS_MAX or size_bytes + step_bytes > _BYTES_MAX
        # Refused ids get batches of their own, so that they can be checked before any payment follows.
        if batch and (is_full or _is_refused_id(item) != _is_refused_id(batch[-1])):
            yield batch
            batch = []
            item_count = 0
            size_bytes = 0
        batch.append(item)
        item_count += weight
        size_bytes += step_bytes
    yield batch


def _is_refused_id(item: PlanItem) -> bool:
    return item.step is not None and isinstance(item.step.request, SpendId)


class _Sender:
    """Sends one plan to the new ledger, batch by batch."""

    def __init__(self, new: LiveLedger, planned_at: int, try_approve: _Approval, *, keeps_going: bool) -> None:
        self._new = new
        self._try_approve = try_approve
        self._keeps_going = keeps_going
        # The nodes refuse a batch as STALE if another replay has taken effect after this ledger time. Each reply gives
        # the value for the next batch, so that our own batches do not count as another replay.
        self.planned_at = planned_at
        # True once the ledger has changed so that a new plan is needed.
        self.is_stale = False
        self.refused: list[PlanItem] = []

    def send(self, batch: list[PlanItem]) -> bool:
        """Send one batch of plan items, and return whether to continue with the next batch."""
        waiting = deque(batch)
        items_max = len(batch)
        while waiting:
            batch = self._take(waiting, items_max)
            if not (steps := [item.step for item in batch if item.step is not None]):
                continue
            if (results := self._try_replay(batch, steps)) is None:
                self.is_stale = True
                return False
            # A result of 0 means success.
            if not any(results):
                items_max *= 2
                continue
            refused_place, result_number = _first_refusal(steps, results)
            if _outdates_plan(steps[refused_place], result_number):
                self.is_stale = True
                return False
            reason = _reason(steps[refused_place], result_number)
            # "exists" is no failure: the same request has reached the new ledger since the plan was made.
            if reason != "exists":
                why = f"The ledger would refuse it now: {reason}"
                self.refused.append(batch[refused_place].with_verdict(PlanVerdict.LEFT, why))
                if not self._keeps_going:
                    return False
            # The ledger applies nothing after a refused item, so queue the rest again. Shrink the batch too, so that
            # frequent refusals do not cause much resending.
            waiting.extendleft(reversed(batch[refused_place + 1 :]))
            items_max = 2 * (refused_place + 1)
        return True

    def _take(self, waiting: deque[PlanItem], items_max: int) -> list[PlanItem]:
        """Remove the next items from `waiting`, and return those that may still be sent."""
        batch = [waiting.popleft() for _ in range(min(items_max, len(waiting)))]
        if not self.refused:
            return batch
        # With a payment missing, no file is complete, and no period has its old totals.
        return [item for item in batch if not _marks_file_complete(item) and item.kind != CLOSINGS]

    def _try_replay(self, batch: Sequence[PlanItem], steps: Sequence[Step]) -> bytes | None:
        """Send the batch if it is approved, and return the ledger's results. Return None if the plan is outdated."""
        if not self._try_approve(batch):
            return None
        self.planned_at, results = self._new.replay(steps, planned_at=self.planned_at)
        if _is_refused_id(batch[0]) and self._was_any_paid(batch, results):
            return None
        return results

    def _was_any_paid(self, refused_ids: Sequence[PlanItem], results: bytes) -> bool:
        """Return whether one of the ids that were just spent again had been paid since the plan was made.

        The ledger reports no error for such an id, and does not spend it. But the plan may also have a retry of that
        payment under another id, which would now pay it twice.
        """
        # The ledger applies nothing from the first refusal on. Each earlier id is now spent, unless it was paid.
        applied_count = next((place for place, result in enumerate(results) if result), len(results))
        return not all(self._new.lookup_refusals([item.ids[0] for item in refused_ids[:applied_count]]))


def _first_refusal(steps: Sequence[Step], results: bytes) -> tuple[int, int]:
    """Return the place of the first refused step, and its result number. `results` covers all the steps."""
    first_item = 0
    for place, step in enumerate(steps):
        if results[first_item]:
            return place, results[first_item]
        first_item += step.weight
    raise AssertionError("a refusal stands at the first event of its step")


def _outdates_plan(step: Step, result_number: int) -> bool:
    """Return whether this refusal shows a change of the new ledger that calls for a new plan."""
    if result_number == STALE:  # Another replay ran meanwhile.
        return True
    # A different transfer has just taken this id. Later items of the plan might post or reverse it.
    return _reason(step, result_number).startswith("exists_with")


def _reason(step: Step, result_number: int) -> str:
    """Return the name of a step's result number, such as "exists", or a clause for a result that has no name."""
    if result_number in _OTHER_RESULTS:
        return _OTHER_RESULTS[result_number]
    request = step.request.change if isinstance(step.request, AuditEvent) else step.request
    result_type = _RESULTS.get(type(request), CreateTransferResult)
    return result_type(result_number).wire_name
