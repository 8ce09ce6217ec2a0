"""What became of a file, counted as the answers arrive."""

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import groupby
from operator import attrgetter
from pathlib import Path
from typing import Final

from raftpay.ledger import Account, Transfer
from raftpay.payments.forms import Form
from raftpay.payments.lines import LineBatch, Rejection

# Rejections kept in a summary; the report has all of them.
FIRST_REJECTIONS_MAX: Final = 20
FIRST_EVENTS_MAX: Final = 5
_currency_of: Final = attrgetter("currency")


@dataclass(frozen=True, slots=True)
class Acknowledgement:
    """The answer to one batch, as it arrived.

    seconds: since the run began, by the monotonic clock. lines: of this batch; created + exists + rejected.
    latency_s: since a worker first got the batch, all attempts included; 0 for a batch that no worker needed to see.
    position, size: bytes of the file answered without a gap, and its size.
    """

    seconds: float
    latency_s: float
    lines: int
    created: int
    exists: int
    rejected: int
    position: int
    size: int


@dataclass(slots=True)
class CurrencyTotal:
    """lines and minor units in one currency that are in the ledger, from this run or before."""

    lines: int = 0
    amount_minor: int = 0


@dataclass(slots=True)
class Summary:
    """What became of a file. lines = created + exists + rejected; lines after an early ending are not counted.

    created: brought into the ledger by this run. exists: were there already.
    rejected_by_result: result name -> lines. first_rejections: some of them; the rest is in the report.
    totals: what is in the ledger now, by currency (only payments have amounts).
    longest_gap_s: the longest time between two answers, or from the start to the first.
    ending: "done", "stopped", "no_majority", "refused": the cluster takes no more requests from this client, or
        "done_before": everything was paid or reserved by done_at, and this run did nothing.
    may_have_happened: unanswered lines may be in the ledger. trouble: the last failure.
    has_pending: some lines only reserve their amount.
    begun_at, done_at: ledger time at which this file was started, and at which the last of it was paid before this run,
        otherwise 0; both are 0 for accounts. file: its name then. has_ids: the file gives its payments ids.
    is_repeat: every line had been answered before this run, which made no payment.
    report: where the rejected lines are, if there are any. report_trouble: why some are missing there, or "".
    first_events: of a check, the first lines and what they were read as.
    not_due: of a check, the rejected payments that only wait for their date, by currency.
    made_ids: lines that gave no id. is_adopted: release a4edf80 began the file, so it was paid before begun_at.
    understood: how the file was read. is_message: it is in ISO 20022. answer: where its answer was written.
    """

    created: int = 0
    exists: int = 0
    rejected: int = 0
    rejected_by_result: Counter[str] = field(default_factory=Counter)
    first_rejections: list[Rejection] = field(default_factory=list)
    totals: dict[str, CurrencyTotal] = field(default_factory=dict)
    seconds: float = 0.0
    longest_gap_s: float = 0.0
    workers_replaced: int = 0
    ending: str = "stopped"
    may_have_happened: bool = False
    trouble: str = ""
    file: str = ""
    has_ids: bool = False
    has_pending: bool = False
    begun_at: int = 0
    done_at: int = 0
    is_repeat: bool = False
    report: Path | None = None
    report_trouble: str = ""
    made_ids: int = 0
    is_adopted: bool = False
    understood: list[str] = field(default_factory=list)
    is_message: bool = False
    answer: Path | None = None
    first_events: list[tuple[int, Transfer | Account]] = field(default_factory=list)
    not_due: dict[str, CurrencyTotal] = field(default_factory=dict)

    @property
    def lines(self) -> int:
        return self.created + self.exists + self.rejected

    @property
    def rate(self) -> float:
        """Lines answered per second."""
        return self.lines / self.seconds if self.seconds > 0 else 0.0

    def note_first(self, batch: LineBatch) -> None:
        room = FIRST_EVENTS_MAX - len(self.first_events)
        self.first_events.extend(zip(batch.lines[:room], batch.events[:room], strict=True))

    def count_rejections(self, rejections: Sequence[Rejection]) -> None:
        self.rejected += len(rejections)
        self.rejected_by_result.update(rejection.result for rejection in rejections)
        room = FIRST_REJECTIONS_MAX - len(self.first_rejections)
        if room > 0:
            self.first_rejections.extend(rejections[:room])

    def count_totals(self, form: Form, events: Sequence[Transfer | Account]) -> None:
        for currency, group in groupby(sorted(events, key=_currency_of), _currency_of):
            paid, own = self.totals.setdefault(currency, CurrencyTotal()), list(group)
            paid.lines += len(own)
            paid.amount_minor += form.total_minor(own)
