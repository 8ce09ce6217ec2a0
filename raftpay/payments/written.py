"""The former path of `raftpay.money.written`."""

from raftpay.money.written import *  # noqa: F403
