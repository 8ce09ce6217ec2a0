"""The types of a plan for `raftpay reconcile --apply`. planner.py makes a plan, and replay.py sends it."""

from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass, field
from enum import Enum
from functools import cached_property
from typing import Protocol

from msgspec import Struct
from msgspec.structs import replace

from raftpay.ledger import (
    Change,
    TransferRecord,
)
from raftpay.ledger.types import Step
from raftpay.reconcile.comparison import (
    LedgerReader,
)
from raftpay.reconcile.mistakes import MistakeFilter


class LiveLedger(LedgerReader, Protocol):
    """The Client of the new cluster."""

    def lookup_refusals(self, ids: Sequence[str], /) -> list[int]: ...

    def changes(self, after: str, /, *, follow: bool) -> Iterator[Change]: ...

    def replay(self, steps: Sequence[Step], /, *, planned_at: int) -> tuple[int, bytes]: ...


class PlanVerdict(Enum):
    BRING = "bring back"
    LEFT = "left"
    """A person must decide. The ledgers do not agree until then."""
    OMITTED = "omitted"
    """It is meant to stay out."""


class PlanItem(Struct, frozen=True, array_like=True):
    """Something that is missing: a chain, a transaction, a change, or a refused id.

    kind: a row of the summary. ids: what --include and --skip match; a transaction's own comes first.
    step: brings it back; None with any other verdict. why: the reason for that. what: a change or an act in words.
    """

    kind: str
    ids: Sequence[str]
    step: Step | None
    verdict: PlanVerdict = PlanVerdict.BRING
    why: str = ""
    records: Sequence[TransferRecord] = ()
    what: str = ""

    def with_verdict(self, verdict: PlanVerdict, why: str) -> "PlanItem":
        return replace(self, step=None, verdict=verdict, why=why)


@dataclass(frozen=True, kw_only=True)
class PlanOptions:
    """What the operator has said. A name that ends with * stands for all ids that begin so.

    certain_until, now_ns: as for `compare_transfers`. undoing: makes one for each plan, or None if all was lost by
    accident. matched: the names that have matched something so far.
    """

    certain_until: int
    now_ns: int
    mistake_filter: Callable[[], MistakeFilter | None] = lambda: None
    include: Collection[str] = ()
    skip: Collection[str] = ()
    matched: set[str] = field(default_factory=set)

    @cached_property
    def _lengths(self) -> set[int]:
        return {len(name) - 1 for name in (*self.include, *self.skip) if name.endswith("*")}

    def is_among(self, names: Collection[str], ids: Sequence[str]) -> bool:
        if not names:
            return False
        patterns = (f"{id_[:length]}*" for id_ in ids for length in self._lengths)
        found = {name for name in (*ids, *patterns) if name in names}
        self.matched.update(found)
        return bool(found)
