"""A damaged node of this release starts beside peers of 0.5.0, which give it entries but list no snapshots."""

from itertools import count

from raftpay import Account, Client, Transfer
from tests.campaigns.faults.file_damage import PAYLOAD, SNAPSHOTS, data_of, entry, logged
from tests.campaigns.releases.operations import CodeOf, MakeNodes, bootstrap, command
from tests.releases.table import DEADLINE_S, PRESENT, RELEASES

SETTINGS = "[journal]\nsegment_bytes = 1048576\n[snapshot]\nlog_bytes_max = 65536\ntail_bytes = 0\n"


def test_old_peers_repair_an_entry_and_go_on_when_asked_for_a_snapshot(code_of: CodeOf, make_nodes: MakeNodes) -> None:
    (release,) = (one for one in RELEASES if one.hold == "0.5.0")
    nodes = make_nodes("ledger", SETTINGS)
    bootstrap(release, code_of(release), nodes)
    data = data_of(nodes, "n1")
    with Client(nodes.addresses, deadline_s=DEADLINE_S) as client:
        assert client.create_accounts([Account("from", "EUR"), Account("to", "EUR")]).are_ok
        assert command(nodes, "check") == 0
        nodes.kill("n1")
        entry(2, PAYLOAD)(data)

        nodes.run(PRESENT, "n1")

        assert command(nodes, "node ready --name n1") == 0
        assert "file=journal" in logged(nodes, "n1", "repaired at the start")

        numbers = count()
        first_segments = [min(data_of(nodes, name).glob("journal/*.seg")) for name in nodes.names]

        def pay_until_compacted() -> bool | None:
            payments = [Transfer(f"t{next(numbers)}", "from", "to", 1, reference="x" * 140) for _ in range(2000)]
            assert client.create_transfers(payments).are_ok
            return not any(path.exists() for path in first_segments) or None

        nodes.wait(pay_until_compacted, DEADLINE_S, "the log is not compacted")
        nodes.kill("n1")
        SNAPSHOTS(data)

        nodes.run(PRESENT, "n1")

        nodes.wait(lambda: nodes.died() == ["n1"] or None, DEADLINE_S, "n1 has not given up", watched=[])
        assert "`raftpay node rebuild`" in logged(nodes, "n1", "No peer could repair that")
        assert client.create_transfers([Transfer("last", "from", "to", 1)]).are_ok
