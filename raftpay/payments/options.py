"""The options of a run.

The clock by which a file is checked while no node answers. Nothing is paid by it.
"""

import time
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import StrEnum
from pathlib import Path
from typing import Final, Self

from raftpay import money
from raftpay.errors import ConfigError
from raftpay.ledger import BATCH_EVENTS_MAX
from raftpay.money.units import Units, check_agree
from raftpay.payments.layout import Layout
from raftpay.payments.spool import is_stream
from raftpay.payments.worker_pool import WORKERS_MAX
from raftpay.protocol import LedgerClock

BATCH_DEFAULT: Final = 1000
PATIENCE_DEFAULT_S: Final = 60.0
DEADLINE_DEFAULT_S: Final = 10.0


class Noun(StrEnum):
    """What a file contains."""

    PAYMENTS = "payments"
    ACCOUNTS = "accounts"


@dataclass(frozen=True, slots=True)
class PayOptions:
    """path: the file, or - for standard input. addresses, certificate: of the cluster, as in `raftpay.Client`.
    workers: processes; with one, lines take effect in the order of the file. batch: lines per request.
    deadline_s: for one attempt. patience_s: how long to continue without any answer.
    run: a name for payments that are new although the file, or its name, is known; "" for none.
    rest: the answer to the question about a changed version of a paid file: pay what is left; "" for none.
    is_retry: try refused payments again.
    report: where refused lines are written; None for NAME.rejected.csv beside NAME.csv.
    own_currencies: units unknown to ISO 4217 that are not typos; their amounts are whole numbers.
    skips_malformed: send the other lines even if some are malformed. may_ignore_columns: ignore unknown columns.
    exponents: units of your own that have decimals, with their number, such as {"BTC": 8}. A run adds those
        that the ledger has recorded, and refuses a contradiction.
    is_run_empty: `run` was given, as "". is_lenient: read the file as `raftpay.payments.legacy_api` does. Both serve programs
        written for release a4edf80.
    layout: what a table does not show about itself, such as which column is which.
    clock: by which `check_file` judges dates; None for this machine's. A run always asks the ledger.
    """

    path: Path
    addresses: Sequence[str] = ()
    noun: Noun = Noun.PAYMENTS
    workers: int = 1
    batch: int = BATCH_DEFAULT
    deadline_s: float = DEADLINE_DEFAULT_S
    patience_s: float = PATIENCE_DEFAULT_S
    run: str = ""
    rest: str = ""
    is_retry: bool = False
    report: Path | None = None
    own_currencies: Collection[str] = ()
    skips_malformed: bool = False
    may_ignore_columns: bool = False
    certificate: Path | None = None
    exponents: Mapping[str, int] = field(default_factory=dict, hash=False)
    is_run_empty: bool = False
    is_lenient: bool = False
    layout: Layout = field(default_factory=Layout, hash=False)
    clock: LedgerClock | None = None

    @property
    def run_name(self) -> str:
        """The name of the run, or else of the file."""
        return self.run if self.run or self.is_run_empty else self.path.name

    @property
    def report_path(self) -> Path:
        path = Path("stdin") if is_stream(self.path) else self.path
        return self.report or path.with_name(
            (path.stem if path.suffix.lower() == ".csv" else path.name) + ".rejected.csv"
        )

    def with_units(self, recorded: Units) -> Self:
        """Raises ConfigError for a contradiction. A lenient program counts what it does not name in minor units."""
        check_agree({**dict.fromkeys(self.own_currencies, 0), **self.exponents}, recorded)
        return self if self.is_lenient else replace(self, exponents={**self.exponents, **recorded})

    def check(self) -> None:
        """Raises ConfigError for a value out of range."""
        self.layout.check()
        if not 1 <= self.batch <= BATCH_EVENTS_MAX:
            raise ConfigError(f"batch is {self.batch}: expected 1 to {BATCH_EVENTS_MAX} lines")
        if not 1 <= self.workers <= WORKERS_MAX:
            raise ConfigError(f"workers is {self.workers}: expected 1 to {WORKERS_MAX}")
        if not (self.deadline_s > 0 and self.patience_s > 0):
            raise ConfigError(f"deadline {self.deadline_s} s and patience {self.patience_s} s must be above 0")
        for code, places in self.exponents.items():
            if not 0 <= places <= money.EXPONENT_MAX:
                raise ConfigError(f"the exponent of {code} is {places}: expected 0 to {money.EXPONENT_MAX}")
            if money.EXPONENTS.get(code, places) != places:
                raise ConfigError(
                    f"ISO 4217 gives {code} {money.EXPONENTS[code]} decimals, not {places}: leave out its exponent"
                )
        for code in self.own_currencies:
            if code in money.EXPONENTS:
                raise ConfigError(
                    f"{code} is an ISO 4217 currency, with {money.EXPONENTS[code]} decimals, and not your own"
                )


def machine_clock() -> LedgerClock:
    """Return this machine's time and zone, as the best guess at the ledger's."""
    return LedgerClock(time.time_ns(), time.localtime().tm_gmtoff // 60)
