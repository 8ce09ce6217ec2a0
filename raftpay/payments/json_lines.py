"""The former path of `raftpay.app.json_lines`."""

from raftpay.app.json_lines import *  # noqa: F403
