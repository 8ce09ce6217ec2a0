"""Lost freezes come back under their ids, and the ledger gives them their place among the newer ones."""

from raftpay.core.ledger.slices import run_slices
from raftpay.model import OperatorAction
from raftpay.model.protocol import OperateRequest
from raftpay.server.writes.ledger_actions import freeze_event, freeze_event_of_version_7
from tests.harness.tables import table
from tests.recovery.reconcile.parted_ledgers import applied, parted


def freeze(id_, only="", reason=""):
    return freeze_event(OperateRequest(OperatorAction.FREEZE, "ben", only=only, reason=reason, id=id_), "eve")


def unfreeze(id_, only=""):
    return freeze_event(OperateRequest(OperatorAction.UNFREEZE, "ben", only=only, id=id_), "eve")


OLD_FREEZE = freeze_event_of_version_7(OperateRequest(OperatorAction.FREEZE, "ben", reason="court"), "eve")
OLD_UNFREEZE = freeze_event_of_version_7(OperateRequest(OperatorAction.UNFREEZE, "ben"), "eve")


@table(
    "lost, since, expected",
    {
        "a full freeze after a newer one of credits": (
            [freeze("1", "", "a")],
            [freeze("2", "credits", "b")],
            ("", "a; b"),
        ),
        "an unfreeze after a newer freeze": ([freeze("1"), unfreeze("2")], [freeze("3", "debits")], ("debits", "")),
        "a freeze after a newer unfreeze": ([freeze("1", "", "a")], [unfreeze("2", "debits")], ("credits", "a")),
        "an unfreeze of one direction": ([freeze("1", "", "a"), unfreeze("2", "credits")], [], ("debits", "a")),
        "one that its sender has repeated": ([freeze("1", "debits")], [freeze("1", "debits")], ("debits", "")),
        "a freeze of 0.14.0": ([OLD_FREEZE], [freeze("2", "credits")], ("", "court")),
        "an unfreeze of 0.14.0": ([OLD_FREEZE, OLD_UNFREEZE], [freeze("2", "credits")], ("credits", "")),
    },
)
def test_lost_freezes_give_the_result_of_their_original_order(lost, since, expected):
    old, new = parted(lost, since)

    refused, rest = applied(old, new)

    (ben,) = new.lookup_accounts(["ben"])
    assert (ben.status, (ben.freeze_only, ben.freeze_reason)) == ("frozen", expected)
    assert (refused, rest.count, rest.left, rest.omitted) == ([], 0, [], [])


def test_a_lost_freeze_comes_back_with_its_id_and_its_time():
    old, new = parted([freeze("1", "debits", "fraud"), unfreeze("2")])

    applied(old, new)

    then, now = (run_slices(ledger.queries.freeze_notes([("ben", "1"), ("ben", "2")])) for ledger in (old, new))
    assert None not in then
    assert now == then
