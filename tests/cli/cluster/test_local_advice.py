"""The advice for a cluster that `raftpay up` runs names the `local` commands."""

from pathlib import Path

from raftpay.health.conditions import finding
from raftpay.local.control import listen
from raftpay_cli.cluster.local_advice import with_local_advice
from raftpay_cli.settings import CliSettings

FINDINGS = [
    finding("damage", "n2", "Not repaired yet: a snapshot."),
    finding("node_down", "n1", "It says: run `raftpay node rebuild` on the others."),
    finding("node_down", "n3", "It does not answer."),
]


def test_advice_to_rebuild_names_wipe_and_start_in_a_local_cluster_only(tmp_path: Path) -> None:
    settings = CliSettings(config=tmp_path / "cluster.toml")
    assert with_local_advice(settings, FINDINGS) == FINDINGS

    with listen(tmp_path):
        damaged, quoted, other = with_local_advice(settings, FINDINGS)
        elsewhere = with_local_advice(CliSettings(config=settings.config, given_addresses=("127.0.0.1:1",)), FINDINGS)

    assert "`raftpay local wipe n2`, which deletes its data, and then `raftpay local start n2`" in damaged.advice
    assert "`raftpay local wipe NAME`" in quoted.advice
    assert (other, elsewhere) == (FINDINGS[2], FINDINGS)
