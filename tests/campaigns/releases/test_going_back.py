"""The last release reads what the present code writes and answers, and no older one runs beside it."""

from pathlib import Path

import pytest

from raftpay import Client, Rejected, Transfer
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
        # A leader of 0.14.0 writes version 6 until the first freeze of the present code.
        for number, (leader, version) in enumerate([(last, 6), (upgraded, 7), (last, 7), (upgraded, 7)]):
            lead(nodes, client, leader)
            assert client.create_transfer(Transfer(f"turn-{number}", "bank", "shop", 1))
            assert client.operate("set_overdraft_limit", "limited", number)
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


def test_no_freeze_is_lifted_unnoticed_during_an_upgrade_and_ids_work_after_it(
    code_of: CodeOf, make_nodes: MakeNodes
) -> None:
    old, nodes = code_of(LAST), make_nodes("ledger")
    bootstrap(LAST, old, nodes)
    upgraded, *others = nodes.names
    switch(nodes, PRESENT, upgraded)

    with Client(nodes.addresses, deadline_s=DEADLINE_S) as client:

        def freeze_of_till() -> tuple[str, str, str]:
            (till,) = client.lookup_accounts(["till"])
            return till.status, till.freeze_only, till.freeze_reason

        for leader in others[0], upgraded:
            lead(nodes, client, leader)
            assert client.operate("unfreeze", "till")
            assert client.operate("freeze", "till", reason="court order")
            assert client.operate("freeze", "till", only="credits", reason="top-ups", id="f1")
            for details in {"id": "u1"}, {"only": "credits"}:
                with pytest.raises(Rejected, match="until every node runs"):
                    client.operate("unfreeze", "till", **details)
            assert freeze_of_till() == ("frozen", "", "court order; top-ups")
        old.run(nodes.directory, ["must", "account freeze till --only debits"])
        assert freeze_of_till() == ("frozen", "", "court order; top-ups")

        switch(nodes, PRESENT, *others)
        nodes.wait(lambda: client.status().command_version == 8 or None, DEADLINE_S, "the version stays")
        first, retry = (client.operate("unfreeze", "till", only="credits", id="u1") for _ in range(2))
        assert [retry.timestamp] == [first.timestamp] == client.lookup_freezes([("till", "u1")])
        assert freeze_of_till() == ("frozen", "debits", "court order; top-ups")
    PRESENT.run(nodes.directory, ["must", "check", f"check --deep --data {nodes.config.nodes[upgraded].data}"])


def test_clients_of_the_last_release_keep_working_and_its_standby_follows_a_mixed_cluster(
    code_of: CodeOf, make_nodes: MakeNodes, tmp_path: Path
) -> None:
    target = (tmp_path / "backup").as_uri()
    (tmp_path / "backup").mkdir()
    old, nodes = code_of(LAST), make_nodes("ledger", f'[backup]\ntarget = "{target}"\n')
    bootstrap(LAST, old, nodes)
    switch(nodes, PRESENT, *nodes.names[:2])
    with Client(nodes.addresses, deadline_s=DEADLINE_S) as client:
        lead(nodes, client, nodes.names[0])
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

    switch(nodes, PRESENT, nodes.names[2])
    lines = ("account unfreeze shop", "account freeze shop --only debits --reason fraud", "account show shop", "audit")
    (*_, shown, audit), events = old.run(nodes.directory, ["must", *lines], ["account_events", "shop"])
    assert (shown["freeze_reason"], events[2:]) == ("fraud", ["account.unfrozen", "account.frozen"])
    assert "freeze shop only debits: fraud" in str(audit)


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
