"""Notices what operators decide while `raftpay reconcile --apply` runs, so that a plan overrides nothing newer.

A plan knows only the decisions that were made before it. So replay.py asks here before each batch, and plans again if
the batch is outdated. Only a change to the very thing that the batch changes counts. Otherwise an application that
keeps updating its accounts would hold up the replay for ever.
"""

from collections.abc import Callable, Collection, Iterator, Sequence

from raftpay.ledger import Change
from raftpay.reconcile.admin_changes import Affected, admin_changes_in
from raftpay.reconcile.plan import LiveLedger, PlanItem


class NewerDecisions:
    """`cursor` is the end of the ledger's change feed before the first plan. `read_skips` asks the ledger."""

    def __init__(self, new: LiveLedger, cursor: str, read_skips: Callable[[], Collection[str]]) -> None:
        self._new = new
        self._cursor = cursor
        self._read_skips = read_skips
        self._skips: Collection[str] = ()
        # When each thing was last changed, among the events that were read here.
        self._changed_at: dict[Affected, int] = {}
        # The things whose last event is a replay of a change that is older than the event before it.
        self._undone = set[Affected]()
        self._sent = set[Affected]()

    def skips_for_plan(self) -> Collection[str]:
        """Return the names that are remembered as skipped now. Call this for each plan."""
        self._skips = self._read_skips()
        return self._skips

    def try_approve(self, batch: Sequence[PlanItem]) -> bool:
        """Return whether a batch of the last plan may still be sent."""
        times = []
        for item in batch:
            if item.affected and item.step:
                times.append((item.affected, item.step.time))
        if times:
            self._read_new_changes()
        if any(time < self._changed_at.get(affected, 0) for affected, time in times):
            return False
        self._sent.update(affected for affected, _ in times)
        return self._read_skips() == self._skips

    def overridden(self) -> list[Affected]:
        """Return what was changed between the approval of a batch and its commit, and then undone by that batch."""
        if self._sent:
            self._read_new_changes()
        return sorted(self._undone & self._sent)

    def _read_new_changes(self) -> None:
        for affected, event in admin_changes_in(self._events(), self._new.audit_subjects):
            # A replayed change keeps its original time.
            if event.time < self._changed_at.get(affected, 0):
                self._undone.add(affected)
            else:
                self._undone.discard(affected)
                self._changed_at[affected] = event.time

    def _events(self) -> Iterator[Change]:
        for event in self._new.changes(self._cursor, follow=False):
            self._cursor = event.cursor
            yield event
