"""Checks the promises of a synchronous backup in a simulated run. These rules must hold:

1. A successor has every entry that any node has applied in that mode, before or after the takeover. Whatever a client
   has seen comes from an applied entry, so no acknowledged or revealed entry is lost.
2. A successor keeps the lineage only if it has every entry that any node has applied at all.
"""

from raftpay.lab.sim.trace import SimTrace


class SynchronousChecker:
    """Compares what the nodes of one cluster apply with what its successor has."""

    def __init__(self, trace: SimTrace) -> None:
        self._trace = trace
        # The last entry that any node has applied, and the last that was applied while the backup was synchronous.
        self.applied_max = self.promised_max = 0
        # The last entry that the successor has, or None before it opens.
        self._inherited: int | None = None
        self._keeps_lineage = False

    def note_applied(self, index: int, *, is_synchronous: bool) -> None:
        self.applied_max = max(self.applied_max, index)
        if is_synchronous:
            self.promised_max = max(self.promised_max, index)
        self._check()

    def note_opened(self, index: int, *, keeps_lineage: bool) -> None:
        self._inherited, self._keeps_lineage = index, keeps_lineage
        self._check()

    def _check(self) -> None:
        due = self.applied_max if self._keeps_lineage else self.promised_max
        if self._inherited is not None and due > self._inherited:
            raise self._trace.violated(
                "a synchronous backup loses nothing",
                f"entry {due} was applied, and the successor has only {self._inherited}",
            )
