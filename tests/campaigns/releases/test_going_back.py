"""The last release reads what the present code writes and answers, and no older one runs beside it."""

from pathlib import Path

from raftpay import Client, Transfer
from tests.campaigns.releases.operations import CodeOf, MakeNodes, bootstrap, wait_backed_up
from tests.releases.table import DEADLINE_S, LAST, PRESENT, RELEASES, Code, Nodes


def switch(nodes: Nodes, code: Code, *names: str) -> None:
    for name in names:
        nodes.stop_node(name)
        nodes.run(code, name)
        nodes.wait_ready(timeout_s=DEADLINE_S)


def lead(nodes: Nodes, client: Client, name: str) -> None:
    if nodes.wait_leader(timeout_s=DEADLINE_S) != name:
        client.hand_over(name)


def wait_followed(standby: Nodes, id_: str) -> None:
    with Client(standby.addresses, deadline_s=DEADLINE_S, read="local") as client:
        standby.wait(lambda: client.lookup_transfers([id_])[0], DEADLINE_S, "the standby lags", pause_s=0.25)


def test_leaders_of_both_releases_take_turns_and_the_cluster_goes_back(code_of: CodeOf, make_nodes: MakeNodes) -> None:
    old, nodes = code_of(LAST), make_nodes("ledger")
    bootstrap(LAST, old, nodes)
    upgraded, _, last = nodes.names
    switch(nodes, PRESENT, upgraded)

    with Client(nodes.addresses, deadline_s=DEADLINE_S) as client:
        # A leader of 0.14.0 writes version 6 until the first freeze with a direction or a reason.
        for number, (leader, version) in enumerate([(upgraded, 7), (last, 6), (upgraded, 7), (last, 6)]):
            lead(nodes, client, leader)
            assert client.create_transfer(Transfer(f"turn-{number}", "bank", "shop", 1))
            assert client.operate("freeze", "till")
            assert client.operate("unfreeze", "till")
            client.set_unit(f"UNIT{number}", 6)
            assert nodes.wait_answer(leader, timeout_s=DEADLINE_S).command_version == version
            PRESENT.run(nodes.directory, ["must", "check"])
        assert client.operate("freeze", "limited", only="debits", reason="Prüfung")

        switch(nodes, old, upgraded)
        lead(nodes, client, upgraded)
        assert client.create_transfer(Transfer("back", "bank", "shop", 1))
        shop, limited = client.lookup_accounts(["shop", "limited"])
        assert (shop.balance, shop.overdraft_limit, len(client.units())) == (5, None, 4)
        assert (limited.freeze_only, limited.freeze_reason) == ("debits", "Prüfung")
    old.run(nodes.directory, ["must", f"check --deep --data {nodes.config.nodes[upgraded].data}"])


def test_clients_and_a_standby_of_the_last_release_follow_the_present_one(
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

    lines = ("account create new EUR", "account freeze shop", "account show shop", "account list --status frozen")
    (*_, shown, listed), events = old.run(nodes.directory, ["must", *lines], ["account_events", "shop"])
    with Client(nodes.addresses, deadline_s=DEADLINE_S) as client:
        assert client.create_transfer(Transfer("paid", "bank", "new", 1))

    assert (shown["status"], shown["overdraft_limit"]) == ("frozen", None)
    assert "shop" in str(listed)
    assert events == ["account.opened", "account.frozen"]
    wait_followed(standby, "paid")
    old.run(nodes.directory, ["must", f"backup verify --all --from {target}"])


def test_a_node_stays_out_of_a_cluster_of_the_release_before_the_last(code_of: CodeOf, make_nodes: MakeNodes) -> None:
    older, nodes = code_of(RELEASES[-2]), make_nodes("ledger")
    bootstrap(RELEASES[-2], older, nodes)
    name = nodes.names[0]
    nodes.stop_node(name)

    nodes.run(PRESENT, name)

    refusal = f"runs a release before {LAST.version}"
    nodes.wait(lambda: refusal in nodes.log_path(name).read_text() or None, DEADLINE_S, "the node refuses nobody")
    older.run(nodes.directory, ["must", "transfer bank shop 1.00 EUR --id beside"])
    assert not nodes.wait_answer(name, timeout_s=DEADLINE_S).leader
