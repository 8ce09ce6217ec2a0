"""Clients, the gateway and the relay know the kinds of events from a list, without the code that produces them."""

import re
from pathlib import Path

from raftpay.core.ledger.query import changes
from raftpay.core.ledger.query.event_columns import ROW_KINDS
from raftpay.model.change_feed import CHANGE_KINDS, CHANGED_HOLD_KINDS


def test_the_list_has_exactly_the_kinds_that_the_feed_produces() -> None:
    produced = re.findall(r'"([a-z]+\.[a-z_]+)"', Path(changes.__file__).read_text())
    produced += [kind for kind, _status in ROW_KINDS.values()]

    assert sorted(CHANGE_KINDS) == sorted({*produced, *CHANGED_HOLD_KINDS.values()})
