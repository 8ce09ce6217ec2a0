"""The table and the advice that the member commands print."""

import pytest

from raftpay.config import load, render_local
from raftpay.model.protocol import MemberInfo, MemberList
from raftpay_cli.cluster.member import _advise_on_sections, _tables


@pytest.mark.parametrize(("connected", "match_index", "shown"), [(False, 1, ""), (False, 70, "70"), (True, 1, "1")])
def test_the_end_of_a_log_is_shown_only_if_the_leader_knows_it(connected, match_index, shown):
    member = MemberInfo("n2", "peer:1", "client:1", is_voter=True, connected=connected, match_index=match_index)

    (table,) = _tables(MemberList(1, "n1", [member]))

    assert [str(row[-1]) for row in table.cells] == [shown]


PORTS = [(7100 + number, 7200 + number) for number in range(1, 6)]
FIVE = render_local(cluster_id="pay", ports=PORTS)
WITH_A_SPARE = render_local(cluster_id="pay", ports=PORTS[:4], spares=1)
WITH_TWO_SPARES = render_local(cluster_id="pay", ports=PORTS, spares=2)
ZONES = {"n1": "a", "n2": "b", "n3": "c", "n4": "main", "n5": "main"}
WITH_A_LEADER_ZONE = render_local(cluster_id="pay", ports=PORTS, zones=ZONES, leader_zone="main")


@pytest.mark.parametrize(
    ("text", "members", "advice", "reason"),
    [
        (FIVE, "n1 n2 n3 n4", "Keep [nodes.n5] in", "found 4 nodes"),
        (FIVE, "n1 n2 n3", "Remove [nodes.n4] and [nodes.n5] from", "change-the-cluster-file"),
        (WITH_A_SPARE, "n1 n2 n3", "Remove [nodes.n4] from", "change-the-cluster-file"),
        (WITH_TWO_SPARES, "n1 n2 n3", "Remove [nodes.n4] from", "change-the-cluster-file"),
        (WITH_A_SPARE, "n1 n3 n4", "Keep [nodes.n2] in", "`spare = true`, are not counted"),
        (WITH_A_LEADER_ZONE, "n1 n2 n3", "Keep [nodes.n4] and [nodes.n5] in", "leader_zone"),
    ],
    ids=[
        "five to four",
        "five to three",
        "the spare goes",
        "another spare is still to be added",
        "the spare has become a voter",
        "the leader's zone goes",
    ],
)
def test_a_removal_advises_only_a_file_that_a_node_can_start_with(tmp_path, capsys, *, text, members, advice, reason):
    (tmp_path / "cluster.toml").write_text(text)

    _advise_on_sections(load(tmp_path / "cluster.toml"), set(members.split()), removed="n4")

    said = " ".join(capsys.readouterr().err.split())
    assert said.startswith(advice)
    assert reason in said
