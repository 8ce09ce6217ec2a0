"""The table that the member commands print."""

import pytest

from raftpay.protocol import MemberInfo, MemberList
from raftpay_cli.cluster.member import _tables


@pytest.mark.parametrize(("connected", "match_index", "shown"), [(False, 1, ""), (False, 70, "70"), (True, 1, "1")])
def test_the_end_of_a_log_is_shown_only_if_the_leader_knows_it(connected, match_index, shown):
    member = MemberInfo("n2", "peer:1", "client:1", is_voter=True, connected=connected, match_index=match_index)

    (table,) = _tables(MemberList(1, "n1", [member]))

    assert list(map(str, table.columns[-1].cells)) == [shown]
