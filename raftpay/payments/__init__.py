"""Brings files of payments and accounts into the ledger, each line once, by worker processes of which any may be
killed.

A format (formats/) turns bytes into events (forms.py). They are put in batches (lines.py) and stored before the first
is sent (spool.py). The ledger's own register says what the file means (register.py, versions.py, versions.py, intake.py),
what other files have paid of it (overlap.py, overlap.py), and what older releases did (older_releases.py).
A crew of processes (worker_pool.py, worker.py, submitter.py) brings the batches into the ledger; run.py counts what became of
each line and report.py writes down the rejected ones. `raftpay pay`, `raftpay account load` and the demo use the names
exported here. They are imported on first use, because workers and other commands need few of these modules.
"""

from importlib import import_module
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from raftpay.payments.layout import Layout, read_profile
    from raftpay.payments.lines import Rejection
    from raftpay.payments.options import Noun, PayOptions
    from raftpay.payments.register import moment
    from raftpay.payments.run import PayRun, check_file, pay_file
    from raftpay.payments.summary import Acknowledgement, CurrencyTotal, Summary

_MODULES: Final = {
    "Layout": "layout",
    "read_profile": "layout",
    "Rejection": "lines",
    "Noun": "options",
    "PayOptions": "options",
    "moment": "register",
    "PayRun": "run",
    "check_file": "run",
    "pay_file": "run",
    "Acknowledgement": "summary",
    "CurrencyTotal": "summary",
    "Summary": "summary",
}
if not TYPE_CHECKING:
    __all__ = [*_MODULES]


def __getattr__(name: str) -> object:
    if name not in _MODULES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module(f"{__name__}.{_MODULES[name]}"), name)


def __dir__() -> list[str]:
    return [*_MODULES]
