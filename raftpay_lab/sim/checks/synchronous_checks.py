"""Checks that a cluster which takes over (the successor) loses nothing that a synchronous backup promised to keep.

With a *synchronous* backup, a node applies an entry only once the backup has it. These rules must hold:
1. The successor has every entry that an old node applied while the backup was synchronous, even if that node applied it
   after the takeover. Clients see only applied entries, so nothing that they saw is lost.
2. The successor may claim that nothing was lost, by keeping the ledger's lineage id, only if it has every entry that
   any old node has applied in any mode.
"""

from raftpay_lab.sim.trace import SimTrace


class SynchronousChecker:
    """Checks that the cluster which takes over has all entries that the old cluster's nodes have applied."""

    def __init__(self, trace: SimTrace) -> None:
        self._trace = trace
        # The highest log index that any node has applied, and the highest applied while the backup was synchronous.
        self.applied_max = self.promised_max = 0
        # The highest log index that the cluster which took over has inherited, or None before a takeover.
        self._inherited: int | None = None
        self._keeps_lineage = False

    def note_applied(self, index: int, *, is_synchronous: bool) -> None:
        """Record that a node of the old cluster applies this entry, and whether its backup is synchronous then."""
        self.applied_max = max(self.applied_max, index)
        if is_synchronous:
            self.promised_max = max(self.promised_max, index)
        self._check()

    def note_opened(self, index: int, *, keeps_lineage: bool) -> None:
        """Record that the successor opens with the entries up to `index`, and whether it keeps the lineage."""
        self._inherited = index
        self._keeps_lineage = keeps_lineage
        self._check()

    def _check(self) -> None:
        required_index = self.applied_max if self._keeps_lineage else self.promised_max
        if self._inherited is not None and required_index > self._inherited:
            raise self._trace.violated(
                "a synchronous backup loses nothing",
                f"entry {required_index} was applied, and the successor has only {self._inherited}",
            )
