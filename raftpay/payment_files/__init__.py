"""Sends files of payments or accounts to the ledger, each line of a file once, even if processes are killed.

- formats/ and iso20022/ parse a file, forms.py turns its lines into transfers or accounts, and lines.py batches them.
  checking.py validates all lines, and spool.py stores all batches before the first is sent.
- intake.py decides whether the file, or a part of it, was paid before. It consults the register of files that is kept
  in the ledger (register.py), earlier versions of the file (versions.py), other recent files (overlap.py), and what
  older releases did (older_releases.py). run_names.py has the key and the older files of a --run name.
- A pool of worker processes (worker_pool.py, worker.py, submitter.py) sends the batches. run.py counts the results, and
  report.py lists the rejected lines.

The package's own terms (docs/internals/payment-files.md has the rules):

- The *register* is the set of records about files that `raftpay pay` keeps in the ledger, as transfers of amount 0.
- A *run* is the register's record of paying one version of a file. The option --run gives such runs a name.
- A *sketch* has six bytes of checksums for each payment of a file, by which overlapping files are found.
- A file *takes over* from another by spending the ids of that file's unpaid lines, and paying the shared lines itself.
- *The first build* is commit a4edf80, which came before release 0.1.0.

`raftpay pay`, `raftpay account load` and the demo use the names exported here. They are imported on first use, because
workers and other commands need few of these modules.
"""

from importlib import import_module
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from raftpay.payment_files.layout import Layout, read_profile
    from raftpay.payment_files.lines import Rejection
    from raftpay.payment_files.options import Noun, PayOptions
    from raftpay.payment_files.register import moment
    from raftpay.payment_files.run import PayRun, check_file, pay_file
    from raftpay.payment_files.summary import Acknowledgement, CurrencyTotal, Summary

# The module that defines each exported name.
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
