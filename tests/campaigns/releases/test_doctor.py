"""The doctor before an upgrade, with nodes that keep no indicators."""

import asyncio

import pytest

from raftpay import AsyncClient
from raftpay.admin.bootstrap import try_bootstrap
from raftpay.health.doctor import Doctor
from raftpay.protocol import Founded
from raftpay_lab.drills.gray_failure import diagnose
from tests.releases.table import RELEASES


@pytest.mark.medium
def test_nodes_of_an_old_release_are_examined_as_far_as_they_tell(make_nodes, code_of):
    nodes = make_nodes("old")
    nodes.run(code_of(RELEASES[1]), "n1", "n2", "n3")
    nodes.wait(lambda: isinstance(try_bootstrap(nodes.config, settled_s=0), Founded) or None, 60, "it is not founded")
    nodes.wait_ready()
    addresses = {name: nodes.address(name) for name in nodes.names}

    async def examine():
        async with AsyncClient(nodes.addresses) as client:
            return await Doctor(client, timeout_s=30).examine()

    diagnosis = asyncio.run(examine())
    nodes.kill("n1")

    def is_missed():
        found = diagnose(addresses)
        return ("n1", "node_down") in [(one.node, one.cause) for one in found.findings + found.pending] or None

    nodes.wait(is_missed, 60, "n1 is not found to be down", pause_s=0.5)

    assert {"node_down", "no_quorum"}.isdisjoint(one.cause for one in diagnosis.findings)
    assert [note[:2] for note in diagnosis.notes if "older releases" in note] == ["n1", "n2", "n3"]
