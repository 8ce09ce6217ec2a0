"""Notices what operators decide while `raftpay reconcile --apply` runs, so that a plan overrides nothing newer.

A *decision* is a change to an account or a setting, or a name that another run has skipped with `--remember`. A plan
knows only the decisions that were made before it. For example, the plan repeats a lost raise of an overdraft limit, and
an operator lowers that limit while the plan is being sent. Replaying the raise would undo the newer change.

So replay.py asks here before each batch, and plans again if the batch is outdated. A change counts only if the batch
changes the same thing. Otherwise an application that keeps updating its accounts would hold up the replay for ever.
"""

from collections.abc import Callable, Collection, Iterator, Sequence

from raftpay.model import Change
from raftpay.recovery.reconcile.admin_changes import Affected, admin_changes_in
from raftpay.recovery.reconcile.plan import LiveLedger, PlanItem


class NewerDecisions:
    """Follows the new ledger's change feed during a replay, and approves or declines each batch.

    `cursor` is the end of that feed before the first plan. `read_skips` returns the names that the ledger remembers as
    skipped.
    """

    def __init__(self, new: LiveLedger, cursor: str, read_skips: Callable[[], Collection[str]]) -> None:
        self._new = new
        self._cursor = cursor
        self._read_skips = read_skips
        # The skipped names with which the latest plan was made.
        self._skips: Collection[str] = ()
        # When each thing was last changed, among the events that were read here.
        self._changed_at: dict[Affected, int] = {}
        # The things whose latest change was overwritten by the replay of an older change.
        self._undone = set[Affected]()
        # The things that the approved batches change.
        self._sent = set[Affected]()

    def skips_for_plan(self) -> Collection[str]:
        """Return the names that are remembered as skipped now. Call this for each plan."""
        self._skips = self._read_skips()
        return self._skips

    def try_approve(self, batch: Sequence[PlanItem]) -> bool:
        """Return whether a batch of the last plan may still be sent."""
        planned_changes: list[tuple[Affected, int]] = []
        for item in batch:
            # `step` is the request that replays the item, and has the time of the original change. `affected` is None
            # for an item that no newer change can make outdated.
            if item.affected and item.step:
                planned_changes.append((item.affected, item.step.time))
        if planned_changes:
            self._read_new_changes()
        if any(time < self._changed_at.get(affected, 0) for affected, time in planned_changes):
            return False
        self._sent.update(affected for affected, _ in planned_changes)
        return self._read_skips() == self._skips

    def overridden(self) -> list[Affected]:
        """Return the things for which this replay has overwritten a newer change.

        That happens if the change was made after a batch was approved, but before the batch was committed.
        """
        if self._sent:
            self._read_new_changes()
        return sorted(self._undone & self._sent)

    def _read_new_changes(self) -> None:
        for affected, event in admin_changes_in(self._events(), self._new.audit_subjects):
            # A replayed change keeps its original time. So an event that is older than the last one is a replay.
            if event.time < self._changed_at.get(affected, 0):
                self._undone.add(affected)
            else:
                self._undone.discard(affected)
                self._changed_at[affected] = event.time

    def _events(self) -> Iterator[Change]:
        for event in self._new.changes(self._cursor, follow=False):
            self._cursor = event.cursor
            yield event
