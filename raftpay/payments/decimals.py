"""The former path of `raftpay.money.decimals`."""

from raftpay.money.decimals import *  # noqa: F403
