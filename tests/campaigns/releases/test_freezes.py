"""A freeze with a direction or a reason waits for the last node's upgrade, and only its use ends the way back."""

from pathlib import Path

import pytest

from raftpay import Client, Rejected, Transfer
from tests.campaigns.releases.operations import CodeOf, MakeNodes, bootstrap, restore, wait_backed_up
from tests.releases.table import DEADLINE_S, LAST, PRESENT, Code, Nodes


def switch(nodes: Nodes, code: Code, *names: str) -> None:
    for name in names:
        nodes.stop_node(name)
        nodes.run(code, name)
        nodes.wait_ready(timeout_s=DEADLINE_S)


def lead(nodes: Nodes, client: Client, name: str) -> None:
    if nodes.wait_leader(timeout_s=DEADLINE_S) != name:
        client.hand_over(name)


def wait_upgraded(nodes: Nodes, client: Client) -> None:
    def is_upgraded() -> bool | None:
        return {member.command_version for member in client.members().members} == {7} or None

    nodes.wait(is_upgraded, DEADLINE_S, "a member is not known to be upgraded", pause_s=0.2)


def wait_followed(standby: Nodes, id_: str) -> None:
    with Client(standby.addresses, deadline_s=DEADLINE_S, read="local") as client:
        standby.wait(lambda: client.lookup_transfers([id_])[0], DEADLINE_S, "the standby lags", pause_s=0.25)


def test_the_freeze_is_refused_in_a_mixed_cluster_and_a_cluster_that_never_used_it_goes_back(
    code_of: CodeOf, make_nodes: MakeNodes
) -> None:
    old, nodes = code_of(LAST), make_nodes("ledger")
    bootstrap(LAST, old, nodes)
    first, second, last = nodes.names
    switch(nodes, PRESENT, first, second)

    with Client(nodes.addresses, deadline_s=DEADLINE_S) as client:
        for leader, message in (first, f"an older release last ran on {last}\\. Upgrade"), (last, "upgrade all nodes"):
            lead(nodes, client, leader)
            for details in {"only": "debits"}, {"reason": "fraud"}:
                with pytest.raises(Rejected, match=message) as refused:
                    client.operate("freeze", "shop", **details)
                assert refused.value.code == "unsupported"
            assert client.lookup_accounts(["shop"])[0].status == "open"
            assert client.operate("freeze", "till")
            assert client.operate("unfreeze", "till")

        switch(nodes, PRESENT, last)
        wait_upgraded(nodes, client)
        assert client.operate("freeze", "till")
        assert client.create_transfer(Transfer("upgraded", "bank", "shop", 1))
        assert client.status().command_version == 6

        switch(nodes, old, *nodes.names)
        assert client.create_transfer(Transfer("back", "bank", "shop", 1))
        assert (client.lookup_accounts(["shop"])[0].balance, client.lookup_accounts(["till"])[0].status) == (
            2,
            "frozen",
        )
    old.run(nodes.directory, ["must", "check"])


def test_old_clients_see_a_frozen_account_and_an_old_standby_follows_up_to_the_first_freeze(
    code_of: CodeOf, make_nodes: MakeNodes, tmp_path: Path
) -> None:
    target = (tmp_path / "backup").as_uri()
    (tmp_path / "backup").mkdir()
    old, nodes = code_of(LAST), make_nodes("ledger", f'[backup]\ntarget = "{target}"\n')
    bootstrap(LAST, PRESENT, nodes)
    wait_backed_up(nodes)
    standby = make_nodes("standby", f'[standby]\nsource = "{target}"\n')
    old.run(standby.directory, ["must", f"restore --from {target}"])
    standby.run(old)

    with Client(nodes.addresses, deadline_s=DEADLINE_S) as client:
        assert client.create_transfer(Transfer("before", "bank", "shop", 1))
        wait_followed(standby, "before")
        assert client.operate("freeze", "limited", only="debits", reason="Prüfung")
        assert client.create_transfer(Transfer("after", "bank", "limited", 9))
        assert client.status().command_version == 7

    ((shown, listed),) = old.run(nodes.directory, ["must", "account show limited", "account list --status frozen"])
    assert shown["status"] == "frozen"
    assert "limited" in str(listed)
    assert old.run(nodes.directory, ["account_events", "limited"]) == [["account.opened", "account.frozen"]]

    def is_stopped() -> bool | None:
        statuses = [status for status in map(standby.probe, standby.names) if status]
        return any("upgrade all nodes of this standby" in str(status.following) for status in statuses) or None

    standby.wait(is_stopped, DEADLINE_S, "the standby does not say why it has stopped", pause_s=0.25)
    switch(standby, PRESENT, *standby.names)
    wait_followed(standby, "after")
    standby.kill_all()

    # A node that is downgraded too late stops, and recovers with the present release.
    name = nodes.names[0]
    nodes.stop_node(name)
    nodes.run(old, name)
    nodes.wait(
        lambda: "this release knows" in nodes.log_path(name).read_text() or None, DEADLINE_S, "the old node goes on"
    )
    switch(nodes, PRESENT, name)
    PRESENT.run(nodes.directory, ["must", "check"])

    wait_backed_up(nodes)
    nodes.kill_all()
    with Client(restore(make_nodes, target).addresses, deadline_s=DEADLINE_S) as client:
        account = client.lookup_accounts(["limited"])[0]
        assert (account.freeze_only, account.freeze_reason, account.balance) == ("debits", "Prüfung", 9)
