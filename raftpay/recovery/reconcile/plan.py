"""Defines the items and options of a plan for `raftpay reconcile --apply`.

A plan is a sequence of `PlanItem`s, one for each thing that the old ledger has and the new ledger lacks. An item's
verdict says whether it is replayed, left for a person to decide, or omitted. planner.py makes the items, and replay.py
sends those that are to be replayed.
"""

from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass, field
from enum import Enum
from functools import cached_property
from typing import Protocol

from msgspec import Struct
from msgspec.structs import replace

from raftpay.model import (
    Change,
    TransferRecord,
)
from raftpay.model.audit import AuditSubject
from raftpay.model.types import Step
from raftpay.recovery.reconcile.admin_changes import Affected
from raftpay.recovery.reconcile.comparison import (
    LedgerReader,
)
from raftpay.recovery.reconcile.mistakes import MistakeFilter


class LiveLedger(LedgerReader, Protocol):
    """Lists the methods of the new cluster's `Client` that are needed to make and send a plan."""

    # Returns the result number with which each id was refused, or 0 if it was not.
    def lookup_refusals(self, ids: Sequence[str], /) -> Sequence[int]: ...

    # Returns what each of these audit events changed, or None if that was not recorded.
    def audit_subjects(self, ids: Sequence[str], /) -> list[AuditSubject | None]: ...

    def changes(self, after: str, /, *, follow: bool) -> Iterator[Change]: ...

    def replay(self, steps: Sequence[Step], /, *, planned_at: int) -> tuple[int, bytes]:
        """Apply the steps, unless another replay has taken effect since the ledger time `planned_at`.

        Returns the `planned_at` for the next call, and one result number for each item of the steps. 0 means success.
        """


class PlanVerdict(Enum):
    BRING = "bring back"
    LEFT = "left"
    """A person must decide about the item. Until then, the ledgers do not agree."""
    OMITTED = "omitted"
    """The item is left out on purpose."""


class PlanItem(Struct, frozen=True, array_like=True):
    """Describes one thing that the new ledger lacks: a chain of transfers, a transaction, a change or a refused id."""

    # The label under which the summary counts this item, such as "holds" or "refused ids".
    kind: str
    # The ids that --include and --skip match. A transaction's own id comes first.
    ids: Sequence[str]
    # The request that replays this item. It is None unless the verdict is BRING.
    step: Step | None
    verdict: PlanVerdict = PlanVerdict.BRING
    # Why the item is not replayed, or "".
    why: str = ""
    # The transfers that the item is about, if any.
    records: Sequence[TransferRecord] = ()
    # A description of the account change or audit event, if the item is one.
    what: str = ""
    # The account property or setting that this item changes. A newer change to it keeps the item from being replayed.
    # It is None if no newer change could do that.
    affected: Affected | None = None

    def with_verdict(self, verdict: PlanVerdict, why: str) -> PlanItem:
        """Return a copy that will not be replayed, for the reason `why`."""
        return replace(self, step=None, verdict=verdict, why=why)


@dataclass(frozen=True, kw_only=True)
class PlanOptions:
    """Holds the operator's choices for a plan. In `include` and `skip`, a final * matches any suffix."""

    # The old cluster's log may end with entries that were never committed. A transfer after this ledger time may be
    # from one of them, so its sender may have paid in another way. It is left to a person, unless `include` names it.
    certain_until: int
    now_ns: int
    # A point-in-time restore is meant to undo mistakes. A `MistakeFilter` keeps them, and the transfers that depended
    # on them, from being replayed. This function creates a fresh one for each plan, or returns None if the recovery was
    # not meant to undo anything.
    mistake_filter: Callable[[], MistakeFilter | None] = lambda: None
    include: Collection[str] = ()
    skip: Collection[str] = ()
    # The names that earlier reconciles skipped with --remember. To override such a name, `include` must have that same
    # name, or an item's full id. Another prefix that matches is not enough.
    skipped_before: Collection[str] = ()
    # True if senders never resend a payment under a new id. An equal payment made since the loss is then no duplicate.
    trusts_ids: bool = False
    # False leaves out the steps of expiries.py, because a later run may still need the money that those holds reserve.
    may_expire: bool = True
    # The names in `include`, `skip` and `skipped_before` that have matched an id so far.
    matched: set[str] = field(default_factory=set)

    @cached_property
    def _prefix_lengths(self) -> set[int]:
        """Return the lengths of the prefixes among the names, such as 4 for "pay-*"."""
        return {len(name) - 1 for name in (*self.include, *self.skip, *self.skipped_before) if name.endswith("*")}

    @cached_property
    def _still_skipped(self) -> set[str]:
        return {*self.skipped_before} - {*self.include}

    def was_skipped(self, ids: Sequence[str]) -> bool:
        """Return whether an earlier reconcile has skipped the item with these ids, and `include` does not undo that."""
        return self.try_match(self._still_skipped, ids) and not any(id_ in self.include for id_ in ids)

    def try_include(self, ids: Sequence[str]) -> bool:
        return self.try_match(self.include, ids)

    def try_skip(self, ids: Sequence[str]) -> bool:
        return self.try_match(self.skip, ids)

    def try_match(self, names: Collection[str], ids: Sequence[str]) -> bool:
        """Return whether one of the names stands for one of the ids, and add such names to `matched`."""
        if not names:
            return False
        # There may be many names. So instead of testing each prefix, build the patterns that could match, and look them
        # up.
        patterns = (f"{id_[:length]}*" for id_ in ids for length in self._prefix_lengths)
        matching = {name for name in (*ids, *patterns) if name in names}
        self.matched.update(matching)
        return bool(matching)
