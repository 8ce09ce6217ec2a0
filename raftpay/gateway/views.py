"""The former path of `raftpay.app.views`."""

from raftpay.app.views import *  # noqa: F403
