"""Provides the Python API for paying files that the first build documented as `raftpay.ops.pay`.

*The first build* is a version of raftpay from before release 0.1.0. New programs should use
`raftpay.payment_files`. This module is more lenient by default: malformed lines are reported while the other lines are
paid, a line's id may be empty, and any currency code is accepted. If a file is submitted again, the summary counts all
its lines again, and its new lines are paid without asking.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from raftpay import payment_files
from raftpay.payment_files import Acknowledgement, CurrencyTotal, Noun, Rejection, Summary
from raftpay.payment_files.options import BATCH_DEFAULT, DEADLINE_DEFAULT_S, PATIENCE_DEFAULT_S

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
    """The options for paying a file. Fields without a comment work as in `raftpay.payment_files.PayOptions`."""

    path: Path
    addresses: Sequence[str] = ()
    noun: Noun = Noun.PAYMENTS
    workers: int = 1
    batch: int = BATCH_DEFAULT
    deadline_s: float = DEADLINE_DEFAULT_S
    patience_s: float = PATIENCE_DEFAULT_S
    # The name from which missing payment ids are derived. None means the file's name.
    run: str | None = None
    report: Path | None = None
    exponents: Mapping[str, int] = field(default_factory=dict)
    # If true, nothing is paid when any line is malformed.
    is_strict: bool = False
    may_ignore_columns: bool = False

    @property
    def run_name(self) -> str:
        return _to_current_options(self).run_name

    @property
    def report_path(self) -> Path:
        return _to_current_options(self).report_path

    def check(self) -> None:
        """Raise ConfigError if an option is out of range."""
        _to_current_options(self).check()


def _to_current_options(options: PayOptions) -> payment_files.PayOptions:
    return payment_files.PayOptions(
        options.path,
        options.addresses,
        options.noun,
        workers=options.workers,
        batch=options.batch,
        deadline_s=options.deadline_s,
        patience_s=options.patience_s,
        run=options.run or "",
        # The first build took "" as a name like any other, whereas `run=""` now means that no name is given.
        is_run_empty=options.run == "",
        report=options.report,
        exponents=options.exponents,
        skips_malformed=not options.is_strict,
        may_ignore_columns=options.may_ignore_columns,
        is_lenient=True,
    )


class PayRun(payment_files.PayRun):
    """Pays one file like `raftpay.payment_files.PayRun`, but takes the options of the earlier release."""

    def __init__(
        self,
        options: PayOptions,
        *,
        on_acknowledged: Callable[[Acknowledgement], None] | None = None,
        on_notice: Callable[[str], None] | None = None,
    ) -> None:
        super().__init__(_to_current_options(options), on_acknowledged=on_acknowledged, on_notice=on_notice)


def check_file(options: PayOptions) -> Summary:
    """Check a file like `raftpay.payment_files.check_file`, but with the options of the earlier release."""
    return payment_files.check_file(_to_current_options(options))


def pay_file(
    options: PayOptions,
    *,
    on_acknowledged: Callable[[Acknowledgement], None] | None = None,
    on_notice: Callable[[str], None] | None = None,
) -> Summary:
    """Pay a file like `raftpay.payment_files.pay_file`, but with the options of the earlier release."""
    return payment_files.pay_file(_to_current_options(options), on_acknowledged=on_acknowledged, on_notice=on_notice)
