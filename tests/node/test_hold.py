"""RAFTPAY_HOLD_UPGRADE. tests/releases goes back to the old release itself."""

import pytest

from raftpay.errors import ConfigError
from raftpay.node import Node
from tests.node.cluster import run_scenario


def test_a_misspelt_hold_keeps_the_node_from_starting_and_so_from_upgrading_for_good(make_config, monkeypatch) -> None:
    monkeypatch.setenv("RAFTPAY_HOLD_UPGRADE", "true")

    with pytest.raises(ConfigError, match=r"RAFTPAY_HOLD_UPGRADE: found 'true', expected 0\.3\.0"):
        run_scenario(lambda: Node.start(make_config(), "n1"))
