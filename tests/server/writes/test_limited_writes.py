"""A token for some accounts settles its own holds and no others, and learns nothing of other accounts from results."""

import asyncio
from pathlib import Path

import msgspec
import pytest

from raftpay import new_id
from raftpay.admin import certificates
from raftpay.client import AsyncClient
from raftpay.client.ids import new_token
from raftpay.errors import Rejected
from raftpay.model import (
    AUDIT_ACCOUNT,
    Access,
    Account,
    AccountFlag,
    AccountQuery,
    AccountsQuery,
    AuditEvent,
    Condition,
    OperatorAction,
    Transaction,
    Transfer,
)
from raftpay.model.batch_codec import encode_items
from raftpay.model.protocol import Role
from raftpay.model.types import AMOUNT_MAX
from raftpay.server.rpc.callers import token_hash
from raftpay.server.writes.ownership_marks import _mark, _mark_id
from raftpay.server.writes.requests import CheckedRequest, build_command, check_single_request
from raftpay.support.addresses import split_address
from raftpay.support.wire.tls import client_tls
from tests.harness.waiting import until
from tests.server.cluster import Client
from tests.server.limited_shop import TILL, F, R, hold, results, settle, with_shop

pytestmark = pytest.mark.usefixtures("in_process_nodes")

NOT_THEIRS = "somebody else placed the hold"


async def test_only_its_own_holds_are_settled_also_under_another_leader(tmp_path: Path) -> None:
    async with with_shop(tmp_path) as ledger:
        admin = ledger.admin
        await admin.create_transfer(hold("before-the-token"))
        async with await ledger.limited("shop") as shop, await ledger.limited("wider", "s") as wider:
            await admin.create_transfer(hold("reserve"))
            await wider.create_transfer(hold("wide"))
            placed = await shop.create_transfers([hold("own"), hold("own-2"), hold("own-3")])
            # Sending the same hold again does not make it the shop's.
            assert await results(shop, hold("reserve")) == [R.EXISTS]
            assert await results(shop, hold("at-once"), settle("at-once")) == [R.CREATED] * 2
            assert await results(shop, hold("shut", F.CLOSING_DEBIT), settle("shut")) == [R.CREATED] * 2
            await ledger.cluster.close_node(await ledger.cluster.leader())

            assert await results(shop, settle("own", F.POST_PENDING)) == [R.CREATED]
            await admin.create_transfer(hold("closing", F.CLOSING_DEBIT, amount=0))
            for item in (
                *map(settle, ("before-the-token", "reserve", "wide", "closing")),
                settle("reserve", F.POST_PENDING, amount=0),
            ):
                with pytest.raises(Rejected, match=f"{NOT_THEIRS} '{item.target_id}'"):
                    await shop.create_transfers([settle("own-2"), item])
            # Holds belong to the prefix, so they outlive a change of tokens.
            async with await ledger.limited("shop-2") as successor:
                assert await results(successor, settle("own-2")) == [R.CREATED]
            assert await results(admin, settle("own-3")) == [R.CREATED]

        records = await admin.lookup_transfers(["own", "own-2", "own-3"])
        assert [one.timestamp for one in placed] == [one and one.timestamp for one in records]
        (till,) = await admin.lookup_accounts([TILL])
        assert till is not None
        assert (till.status, till.debits_pending, till.debits_posted) == ("closed", 3, 1)


async def test_an_imported_hold_belongs_to_the_token_that_placed_it(tmp_path: Path) -> None:
    async with with_shop(tmp_path) as ledger, await ledger.limited("shop") as shop:
        await ledger.admin.create_accounts([Account("shop:tips", "EUR"), Account("elsewhere", "EUR")])

        async def import_hold(client: AsyncClient, id_: str, payee: str) -> list[R]:
            now = (await ledger.admin.clock()).time
            return await results(client, Transfer(id_, TILL, payee, 1, flags=F.PENDING | F.IMPORTED, timestamp=now))

        assert await import_hold(shop, "own", "shop:tips") == [R.CREATED]
        assert await import_hold(ledger.admin, "seized", "elsewhere") == [R.CREATED]

        assert await results(shop, settle("own")) == [R.CREATED]
        with pytest.raises(Rejected, match=f"{NOT_THEIRS} 'seized'"):
            await shop.create_transfers([settle("seized")])


async def test_a_write_that_needs_no_lookup_does_not_overtake_one_that_does(tmp_path: Path) -> None:
    async with with_shop(tmp_path) as ledger:
        token = await ledger.admin.add_access("shop", Role.PAYER, accounts="shop:")
        tls, leader = client_tls(ledger.tls / "any", token), await ledger.cluster.leader()
        address = split_address(leader.node_config.client)
        shop = Client(*await asyncio.open_connection(*address, ssl=tls.context, server_hostname=tls.name))
        await shop.call("log_in", token)
        account = Account("shop:new", "EUR", flags=AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS)

        with shop.held_back():
            # The target of the void does not exist yet, so the leader has to look for it.
            numbers = [
                shop.send_transfers(hold("first"), settle("first")),
                shop.send("create_accounts", msgspec.msgpack.encode([account])),
                shop.send_transfers(Transfer("last", TILL, account.id, 1)),
            ]
        replies = [await shop.result(number) for number in numbers]
        shop.writer.transport.abort()

        assert replies == sorted(replies)
        assert [numbers for _, numbers in replies] == [bytes(2), bytes(1), bytes(1)]
        assert not leader.service.group_commit._admission._waiting


async def test_a_void_that_races_the_operators_hold_never_releases_it(tmp_path: Path) -> None:
    async with with_shop(tmp_path) as ledger, await ledger.limited("shop") as shop:
        await shop.status()
        ids = [f"race-{number}" for number in range(30)]
        for number, id_ in enumerate(ids):
            items = [hold(id_, amount=2), settle(id_)] if number % 2 else [settle(id_)]
            calls = [ledger.admin.create_transfer(hold(id_)), shop.create_transfers(items)]
            await asyncio.gather(*calls[:: 1 if number % 3 else -1], return_exceptions=True)

        found = await ledger.admin.lookup_transfers(ids)
        assert {one.pending_status for one in found if one is not None and one.amount == 1} == {"pending"}


async def test_holds_of_earlier_releases_keep_their_owners_through_an_upgrade(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refund(target: str) -> Transfer:
        return Transfer(new_id(), "", "", 1, flags=F.REVERSAL, target_id=target)

    monkeypatch.setattr("raftpay.server.node.COMMAND_VERSION", 3)
    monkeypatch.setattr("raftpay.server.writes.command_version.VERSION_MIN", 3)
    async with with_shop(tmp_path) as ledger:
        admin, cluster, token = ledger.admin, ledger.cluster, new_token("old")
        # The log as release 0.1 wrote it: holds and a token, all without marks.
        incoming = Transfer("incoming", "a", TILL, 5, flags=F.PENDING)
        await admin.create_transfers([hold("old"), hold("old-2"), incoming])
        await admin.create_account(Account("shop:shut", "EUR"))
        await admin.create_transfer(Transfer("shut", "shop:shut", "b", 0, flags=F.PENDING | F.CLOSING_DEBIT))
        leader = await cluster.leader()
        grant = AuditEvent("operator", "add_access old payer shop:", Access("old", "payer", token_hash(token), "shop:"))
        await until(lambda: not len(leader.service.group_commit.proposer.in_flight))
        await leader.raft.propose(
            build_command(leader.replica.ledger.time + 1, [check_single_request(grant)], version=3)
        )

        async with await ledger.bearer(token) as old, await ledger.limited("new") as new:
            # A hold from before command version 4 has a mark with the caller's prefix in front of it.
            for id_, prefix in (("reserve", ""), ("marked", "shop:")):
                time = leader.replica.ledger.time + 1
                encoded = b"\x92\x02" + encode_items([_mark(_mark_id(prefix, id_, time + 1)), hold(id_)])
                request = CheckedRequest(msgspec.Raw(encoded), len(encoded), 2)
                await leader.raft.propose(build_command(time, [request], version=3))
            # From now on commands have version 4, although the members are still listed with version 3.
            monkeypatch.undo()

            assert await results(new, settle("marked"), refund("funds")) == [R.CREATED] * 2
            assert await results(old, settle("old", F.POST_PENDING)) == [R.CREATED]
            assert await results(old, hold("own")) + await results(old, settle("own")) == [R.CREATED] * 2
            reopening = Transfer("open", "shop:shut", "", None, flags=F.VOID_PENDING, target_id="shut")
            capture = Transfer("capture", "", "", None, flags=F.POST_PENDING, target_id="incoming")
            for client, item in (
                (old, settle("reserve")),
                (old, reopening),
                (new, settle("old-2")),
                (new, capture),
            ):
                with pytest.raises(Rejected, match=NOT_THEIRS):
                    await client.create_transfer(item)
            with pytest.raises(Rejected, match=NOT_THEIRS):
                await new.create_transaction(Transaction("whole", [settle("reserve")]))


async def test_a_payee_captures_and_refunds_but_not_what_its_maker_keeps(tmp_path: Path) -> None:
    def of(target: str, flags: int, amount: int | None = None) -> Transfer:
        return Transfer(new_id(), "", "", amount, flags=flags, target_id=target)

    async with with_shop(tmp_path) as ledger, await ledger.limited("shop") as shop:
        admin = ledger.admin
        async with await ledger.bearer(await admin.add_access("escrow", Role.PAYER)) as escrow:
            kept = [Transfer(id_, "a", TILL, 70, flags=F.PENDING | F.MAKER_ONLY) for id_ in ("kept", "kept-2")]
            await escrow.create_transfers([*kept, Transfer("card", "a", TILL, 50, flags=F.PENDING)])

            capture = of("card", F.POST_PENDING, 40)
            assert await results(shop, capture, of(capture.id, F.REVERSAL, 15)) == [R.CREATED] * 2
            assert await results(shop, of(capture.id, F.REVERSAL, 26)) == [R.EXCEEDS_REVERSIBLE_AMOUNT]
            await shop.create_transfer(Transfer("paid", TILL, "b", 5))
            for item, why in ((of("kept", F.POST_PENDING), "MAKER_ONLY"), (of("paid", F.REVERSAL), "not paid to")):
                with pytest.raises(Rejected, match=why):
                    await shop.create_transfer(item)
            # The leader cannot see this target beforehand.
            own = Transfer("own", TILL, "b", 5)
            assert await results(shop, own, of("own", F.REVERSAL)) == [R.CREATED, R.TARGET_NOT_PERMITTED]
            assert await results(admin, of("kept", F.VOID_PENDING)) == [R.TARGET_NOT_PERMITTED]
            assert await results(escrow, of("kept", F.POST_PENDING)) == [R.CREATED]

        await admin.remove_access("escrow")
        orphaned = await results(admin, of("kept-2", F.POST_PENDING), of("kept-2", F.VOID_PENDING))
        assert orphaned == [R.TARGET_NOT_PERMITTED, R.CREATED]
        (till,) = await shop.lookup_accounts([TILL])
        assert till is not None
        assert (till.balance, till.credits_pending) == (1000 + 40 - 15 - 10 + 70, 0)


async def test_a_transaction_of_a_limited_token_tells_only_its_own_balances_and_reasons(tmp_path: Path) -> None:
    async with with_shop(tmp_path) as ledger, await ledger.limited("shop") as shop:
        admin = ledger.admin
        await admin.create_account(Account("ice", "EUR"))
        await admin.operate(OperatorAction.FREEZE, "ice")
        payout = Transaction("payout", [Transfer("", TILL, "a", 5), Transfer("", TILL, "b", 7)])
        frozen = Transaction("frozen", [Transfer("", TILL, "a", 5), Transfer("", TILL, "ice", 7)])
        theirs = Transaction("theirs", frozen.legs)
        await admin.create_transaction(theirs)

        first = await shop.create_transactions([payout, frozen])
        await ledger.cluster.close_node(await ledger.cluster.leader())
        again = await shop.create_transactions([payout, frozen, theirs])

        assert [one.result for one in again] == [R.EXISTS, R.ID_ALREADY_FAILED, R.ID_ALREADY_FAILED]
        for made, refused in (first, again[:2]):
            assert ([leg.amount for leg in made.legs], made.timestamp) == ([5, 7], first[0].timestamp)
            assert {id_: after.balance for id_, after in made.balances.items()} == {TILL: 988}
            assert (refused.reason or refused.result, refused.leg) == (R.CREDIT_ACCOUNT_NOT_FOUND, 1)
        assert again[2].reason is None
        assert (await admin.create_transaction(theirs)).reason is R.CREDIT_ACCOUNT_FROZEN
        for prying in (
            Transaction("t", [Transfer("", "a", TILL, 1)]),
            Transaction("t", payout.legs, [Condition("a", 0)]),
        ):
            with pytest.raises(Rejected, match="uses 'a'"):
                await shop.create_transaction(prying)
        with pytest.raises(Rejected, match="uses 'a'"):
            await shop.update_account("a", {"k": "v"})
        assert (await shop.reverse_transaction("back", "payout")).result is R.TARGET_NOT_PERMITTED


async def test_results_tell_nothing_of_other_accounts_and_their_transfers(tmp_path: Path) -> None:
    async with with_shop(tmp_path) as ledger, await ledger.limited("shop") as shop:
        admin = ledger.admin
        loan = Account("loan", "EUR", flags=AccountFlag.CREDITS_MUST_NOT_EXCEED_DEBITS)
        shut = Account("shut", "EUR", flags=AccountFlag.CLOSED)
        await admin.create_accounts([loan, shut, Account("ice", "EUR"), Account("yen", "JPY")])
        await admin.operate(OperatorAction.FREEZE, "ice")
        theirs = Transfer("theirs", "a", "b", 1, flags=F.PENDING, timeout_s=3600)
        await admin.create_transfers([Transfer("debt", "loan", "b", 737), theirs])

        def pay(credit: str, amount: int = 738, flags: int = 0, id_: str = "", timeout_s: int = 0) -> Transfer:
            return Transfer(id_ or new_id(), TILL, credit, amount, flags=flags, timeout_s=timeout_s)

        states = await results(shop, *map(pay, ("nobody", "loan", "shut", "ice", "yen")))
        turnover = await results(shop, pay("b", AMOUNT_MAX - 738), pay("b", AMOUNT_MAX - 737))
        ids = await results(shop, *(pay("b", 1, F.PENDING, "theirs", timeout_s) for timeout_s in (1, 3600)))
        targets = await results(shop, *map(settle, ("none", "debt", "theirs")))

        assert set(states) == {R.CREDIT_ACCOUNT_NOT_FOUND}
        assert set(turnover) == {R.EXCEEDS_CREDITS}
        assert set(ids) == {R.EXISTS_WITH_DIFFERENT_DEBIT_ACCOUNT}
        assert set(targets) == {R.PENDING_TRANSFER_NOT_FOUND}
        for amount in (737, 738):
            for trial in ([pay("loan", amount, F.LINKED), pay(TILL)], [pay("loan", amount, F.PENDING)]):
                with pytest.raises(Rejected, match="pay 'loan' without PENDING or conditions, either alone or as"):
                    await shop.create_transfers(trial)
        with pytest.raises(Rejected, match="uses 'b'"):
            await shop.create_transfer(Transfer("early", TILL, "b", 1, flags=F.IMPORTED, timestamp=1))
        # Real payments go through, and results about its own transfers stay exact.
        assert await results(shop, pay("b", 1, F.LINKED, "fee"), pay("loan", 737)) == [R.CREATED] * 2
        assert await results(shop, pay("b", 1, id_="fee")) == [R.EXISTS_WITH_DIFFERENT_FLAGS]
        assert await results(admin, pay("ice", 1)) == [R.CREDIT_ACCOUNT_FROZEN]

        async with await ledger.limited("r", "r") as short:
            item = (await admin.account_transfers(AccountQuery(AUDIT_ACCOUNT))).items[0]
            assert await short.lookup_transfers([item.id]) == [None]
            assert (await short.list_accounts(AccountsQuery("r"))).items == []
            with pytest.raises(Rejected, match="uses 'raftpay acts'"):
                await short.account_transfers(AccountQuery(AUDIT_ACCOUNT))


async def test_access_does_not_widen_by_a_shared_name_or_an_empty_prefix(tmp_path: Path) -> None:
    async with with_shop(tmp_path) as ledger:
        admin, certificate = ledger.admin, ledger.tls / "client-viewer.crt"
        certificates.make_client_certificate("pay", ledger.tls, "viewer", role="reader")
        await admin.add_access("viewer", Role.PAYER)

        async with AsyncClient(ledger.cluster.config.client_addresses, certificate=certificate) as viewer:
            assert await viewer.lookup_accounts(["a"]) != [None]
            with pytest.raises(Rejected, match="viewer may not call create_transfers"):
                await viewer.create_transfer(Transfer("t", "a", "b", 1))
        for unset in ("", " ", "\n", None):
            with pytest.raises(Rejected, match="accounts"):
                await admin.add_access("shop", Role.PAYER, accounts=unset)  # type: ignore[arg-type]
        assert [entry.name for entry in await admin.list_access()] == ["viewer"]


async def test_callers_that_share_a_client_get_the_results_that_each_would_get_alone(tmp_path: Path) -> None:
    def chain(name: str, last: int = 0, *, amount: int = 1, debit: str = TILL) -> list[Transfer]:
        return [hold(f"{name}-1", F.LINKED), Transfer(f"{name}-2", debit, "b", amount, flags=last)]

    made, rolled_back = [R.CREATED] * 2, R.LINKED_EVENT_FAILED
    calls = [
        (chain("first"), made),
        (chain("open", F.LINKED), [rolled_back, R.LINKED_EVENT_CHAIN_OPEN]),
        (chain("second"), made),
        (chain("poor", amount=5000), [rolled_back, R.EXCEEDS_CREDITS]),
        (chain("second"), [R.EXISTS] * 2),
        (chain("invalid", amount=-1), [rolled_back, R.AMOUNT_INVALID]),
        (chain("third"), made),
        ([Transfer("old", TILL, "shop:none", 1, flags=F.IMPORTED, timestamp=1)], [R.CREDIT_ACCOUNT_NOT_FOUND]),
        (chain("fourth"), made),
    ]

    async with with_shop(tmp_path) as ledger, await ledger.limited("shop") as shop:
        found = await asyncio.gather(*(results(shop, *items) for items, _ in calls))
        paying = (results(shop, *items) for items in (chain("x"), chain("theft", debit="a"), chain("y")))
        before, theft, after = await asyncio.gather(*paying, return_exceptions=True)
        looking = (shop.lookup_accounts([id_]) for id_ in (TILL, "a"))
        own, foreign = await asyncio.gather(*looking, return_exceptions=True)

        assert found == [expected for _, expected in calls]
        assert (before, type(theft), after) == (made, Rejected, made)
        assert (own[0].debits_pending, own[0].debits_posted, type(foreign)) == (6, 6, Rejected)
        assert await results(shop, settle("second-1"), settle("third-1")) == made
