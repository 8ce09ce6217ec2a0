"""From when on payments may be lost after a rollback. failover/test_recovery_plans.py carries such plans out."""

import pytest

from raftpay.core.raft.log import NO_OP
from raftpay.recovery.reconcile.rollback_plan import make_rollback_plan
from tests.harness.tables import case, table
from tests.recovery.failover.disks import SIZES, time_of, write_disk

pytestmark = pytest.mark.usefixtures("without_fsync")


@table(
    "last_payload, rewinds",
    {
        "both sides have paid": case(last_payload=None, rewinds=True),
        "one has only elected a leader": case(last_payload=NO_OP, rewinds=False),
    },
)
def test_a_forked_ledger_is_complete_only_until_the_last_payment_of_both_sides(tmp_path, last_payload, rewinds):
    paths = [write_disk(tmp_path / "n1", "11133|"), write_disk(tmp_path / "n2", "1112|", last_payload=last_payload)]

    plan = make_rollback_plan(paths, SIZES, identity=None, backup_urls=[])

    assert plan.complete_until == time_of(3)
    assert (plan.shared_end is not None) == rewinds


def test_with_one_side_and_no_backup_the_loss_may_have_begun_at_any_time(tmp_path):
    """The nodes may have run since the rollback, so the end of their log shows nothing."""
    paths = [write_disk(tmp_path / name, "11133|") for name in ("n1", "n2")]

    plan = make_rollback_plan(paths, SIZES, identity=None, backup_urls=[])

    assert (plan.complete_until, plan.shared_end) == (0, (0, 0))
