"""Brings files of payments and accounts into the ledger, each line once, by worker processes of which any may be
killed.

A format (formats/) turns bytes into events (forms.py). They are put in batches (lines.py) and stored before the first
is sent (kept.py). The ledger's own register says what the file means (register.py, choice.py, earlier.py, opening.py),
what other files have paid of it (recent.py, overlap.py), and what older releases did (older.py).
A crew of processes (crew.py, worker.py, teller.py) brings the batches into the ledger; run.py counts what became of
each line and report.py writes down the rejected ones. `raftpay pay`, `raftpay account load` and the demo use the names
exported here.
"""

from raftpay.payments.layout import Layout, read_profile
from raftpay.payments.lines import Rejection
from raftpay.payments.options import Noun, PayOptions
from raftpay.payments.register import moment
from raftpay.payments.run import PayRun, check_file, pay_file
from raftpay.payments.summary import Acknowledgement, CurrencyTotal, Summary
