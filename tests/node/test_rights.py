"""A limited token keeps the rights that it was granted, and learns only what the guide lists."""

import pytest

from raftpay import new_id
from raftpay.errors import Rejected
from raftpay.ledger import (
    Access,
    Account,
    AccountFlag,
    AccountsQuery,
    Act,
    Command,
    Condition,
    CreateAccounts,
    CreateTransfers,
    Ledger,
    Transaction,
    Transfer,
    TransferQuery,
)
from raftpay.operations import AccessInfo, Role
from tests.node.cluster import run_scenario
from tests.node.test_limited import TILL, F, R, hold, results, settle, with_shop

INCOMING = Transfer("incoming", "a", TILL, 5, flags=F.PENDING)


def ending(flags=F.POST_PENDING):
    return Transfer(new_id(), "", "", None, flags=flags, target_id=INCOMING.id)


def test_rights_can_be_withheld_one_by_one(tmp_path):
    async def scenario():
        async with with_shop(tmp_path) as ledger:
            admin = ledger.admin
            await admin.create_transfer(INCOMING)
            one, other = [
                await admin.add_access(f"no-{right}", Role.PAYER, accounts="shop:", without=[right])
                for right in ("capture", "metadata")
            ]

            async with await ledger.bearer(one) as no_capture, await ledger.bearer(other) as no_metadata:
                for flags in (F.POST_PENDING, F.VOID_PENDING):
                    with pytest.raises(Rejected, match="lacks the right to capture"):
                        await no_capture.create_transaction(Transaction(new_id(), [ending(flags)]))
                assert await results(no_capture, hold("own"), settle("own")) == [R.CREATED] * 2
                assert await no_capture.update_account(TILL, {"kyc": "passed"})
                with pytest.raises(Rejected, match="without the right to change"):
                    await no_metadata.update_account(TILL, {"kyc": None})
                assert await no_metadata.create_transfer(ending())

            assert (await admin.list_access())[0] == AccessInfo("no-capture", "payer", "shop:", ("capture",))
            with pytest.raises(Rejected, match="only from a payer that is limited"):
                await admin.add_access("wide", Role.PAYER, without=["capture"])
            for wrong in (["refund"], "capture"):
                with pytest.raises(Rejected, match="without"):
                    await admin.add_access("odd", Role.PAYER, accounts="shop:", without=wrong)

    run_scenario(scenario)


def test_nothing_is_granted_while_a_node_could_not_withhold_the_right(tmp_path, monkeypatch):
    async def scenario():
        monkeypatch.setattr("raftpay.node.node.COMMAND_VERSION", 4)
        async with with_shop(tmp_path) as ledger:
            with pytest.raises(Rejected, match="command version 5"):
                await ledger.admin.add_access("shop", Role.PAYER, accounts="shop:", without=["capture"])
            assert not await ledger.admin.list_access()

    run_scenario(scenario)


@pytest.mark.parametrize(
    ("versions", "result"),
    [((3, 5), R.TARGET_NOT_PERMITTED), ((3, 4), R.CREATED), ((4, 5), R.CREATED), ((5, 5), R.CREATED)],
)
def test_an_upgrade_neither_gives_nor_takes_the_right_to_capture(versions, result):
    before, ledger = Ledger(), Ledger()
    grant = Act("operator", "add_access shop", Access("shop", "payer", b"hash", "shop:"))
    before.apply(Command(1, [grant, CreateAccounts([Account("a", "EUR"), Account(TILL, "EUR")])]), version=versions[0])
    before.apply(Command(10, [CreateTransfers([INCOMING], "operator")]), version=versions[1])
    ledger.load(before.image().chunks())()

    (answer,) = ledger.apply(Command(20, [CreateTransfers([ending()], "shop")]), version=5)

    assert answer.results == [result]


def test_neither_cursors_nor_failing_reversals_tell_of_other_accounts(tmp_path):
    async def scenario():
        async with with_shop(tmp_path) as ledger, await ledger.limited("shop") as shop:
            admin, ann = ledger.admin, {"customer": "ann"}
            loan = Account("loan", "EUR", flags=AccountFlag.CREDITS_MUST_NOT_EXCEED_DEBITS, metadata=ann)
            assert await admin.create_accounts([*(Account(f"shop:{n}", "EUR", metadata=ann) for n in "12"), loan])
            assert await admin.create_transfers(
                [Transfer(new_id(), "a", to, 1, metadata=ann) for to in (TILL, TILL, "b")]
            )
            assert await admin.create_transaction(Transaction("lent", [Transfer("", "loan", TILL, 100)]))

            for limit, has_more in ((1, True), (2, False)):
                transfers = await shop.query_transfers(TransferQuery(metadata=ann, limit=limit))
                accounts = await shop.list_accounts(AccountsQuery(prefix="shop:", metadata=ann, limit=limit))
                assert [(len(page.items), bool(page.cursor)) for page in (transfers, accounts)] == [
                    (limit, has_more)
                ] * 2
            back, never = Transfer("", "", "", 60, flags=F.REVERSAL, target_id="lent/0"), [Condition(TILL, 10**9)]
            for trial in (
                Transaction("t", [back], never),
                Transaction("t", [back, hold("")]),
                Transaction("t", [], never, reverses="lent"),
            ):
                with pytest.raises(Rejected, match="pay 'loan'"):
                    await shop.create_transaction(trial)
            assert await shop.reverse_transaction("t", "lent")

    run_scenario(scenario)
