"""The former path of `raftpay.money`."""

from raftpay.money import *  # noqa: F403
