"""Paying files from Python as release a4edf80 documented it. New programs use `raftpay.payments`.

Its defaults differ: malformed lines are reported and the others paid, a line's id may be empty, any currency code is
accepted, and a file that comes back is counted again and pays its new lines without a question.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from raftpay import payments
from raftpay.payments import Acknowledgement, CurrencyTotal, Noun, Rejection, Summary
from raftpay.payments.options import BATCH_DEFAULT, DEADLINE_DEFAULT_S, PATIENCE_DEFAULT_S

__all__ = [
    "Acknowledgement",
    "CurrencyTotal",
    "Noun",
    "PayOptions",
    "PayRun",
    "Rejection",
    "Summary",
    "check_file",
    "pay_file",
]


@dataclass(frozen=True, slots=True)
class PayOptions:
    """As `raftpay.payments.PayOptions`, but for these.

    run: the name from which missing ids are derived; None for the file's name.
    is_strict: nothing is paid if any line is malformed.
    """

    path: Path
    addresses: Sequence[str] = ()
    noun: Noun = Noun.PAYMENTS
    workers: int = 1
    batch: int = BATCH_DEFAULT
    deadline_s: float = DEADLINE_DEFAULT_S
    patience_s: float = PATIENCE_DEFAULT_S
    run: str | None = None
    report: Path | None = None
    exponents: Mapping[str, int] = field(default_factory=dict)
    is_strict: bool = False
    may_ignore_columns: bool = False

    @property
    def run_name(self) -> str:
        return _current(self).run_name

    @property
    def report_path(self) -> Path:
        return _current(self).report_path

    def check(self) -> None:
        """Raises ConfigError for a value out of range."""
        _current(self).check()


def _current(options: PayOptions) -> payments.PayOptions:
    return payments.PayOptions(
        options.path,
        options.addresses,
        options.noun,
        workers=options.workers,
        batch=options.batch,
        deadline_s=options.deadline_s,
        patience_s=options.patience_s,
        run=options.run or "",
        is_run_empty=options.run == "",
        report=options.report,
        exponents=options.exponents,
        skips_malformed=not options.is_strict,
        may_ignore_columns=options.may_ignore_columns,
        is_lenient=True,
    )


class PayRun(payments.PayRun):
    """See `raftpay.payments.PayRun`."""

    def __init__(
        self,
        options: PayOptions,
        *,
        on_acknowledged: Callable[[Acknowledgement], None] | None = None,
        on_notice: Callable[[str], None] | None = None,
    ) -> None:
        super().__init__(_current(options), on_acknowledged=on_acknowledged, on_notice=on_notice)


def check_file(options: PayOptions) -> Summary:
    """See `raftpay.payments.check_file`."""
    return payments.check_file(_current(options))


def pay_file(
    options: PayOptions,
    *,
    on_acknowledged: Callable[[Acknowledgement], None] | None = None,
    on_notice: Callable[[str], None] | None = None,
) -> Summary:
    """See `raftpay.payments.pay_file`."""
    return payments.pay_file(_current(options), on_acknowledged=on_acknowledged, on_notice=on_notice)
