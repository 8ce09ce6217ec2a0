"""The former path of `raftpay.app.statement`."""

from operator import attrgetter

from raftpay.app.statement import *  # noqa: F403
from raftpay.payments.iso20022.camt import camt053, camt_entries, camt_head  # noqa: F401

posted = attrgetter("balance")
