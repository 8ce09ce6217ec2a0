"""Which recoveries count as losses, and how they are closed."""

import pytest
from msgspec.structs import replace

from raftpay.ledger import Command, Ledger
from raftpay.protocol.recovery import earliest_loss_time
from raftpay.replica.epochs import Epoch
from raftpay.replica.losses import closing_event, losses_of, skipping_event, with_names


def history(*steps):
    """Return the last epoch of a ledger that began on cluster 1. Step N moves it from cluster N to N + 1, at time N."""
    epoch = Epoch()
    for old, step in enumerate(steps, 1):
        keeps_lineage = step in ("switchover", "standby")
        epoch = replace(epoch, is_open=False, successor=old + 1) if step == "switchover" else epoch
        epoch = epoch.restored(
            old, lineage=epoch.lineage if keeps_lineage else old + 1, index=old, time=old, is_copy=step == "copy"
        )
        is_open = step not in ("standby", "unopened")
        epoch = replace(epoch, is_open=is_open, tracks_loss=is_open and step != "failover of 0.4.0")
    return epoch


@pytest.mark.parametrize(
    ("steps", "losses"),
    [
        ([], []),
        (["switchover"], []),
        (["standby"], []),
        (["unopened"], []),
        (["copy"], []),
        (["failover"], [(1, "open")]),
        (["failover of 0.4.0"], [(1, "untracked")]),
        (["failover", "switchover", "standby"], [(1, "open")]),
        (["failover", "switchover", "failover"], [(1, "open"), (3, "open")]),
        (["unopened", "failover"], [(1, "open")]),
        (["standby", "failover"], [(1, "open")]),
    ],
)
def test_a_loss_names_the_last_cluster_that_took_payments(steps, losses):
    assert [(loss.bootstrap_id, loss.state) for loss in losses_of(history(*steps), {})] == losses


def test_a_later_switchover_changes_nothing_about_a_loss():
    assert losses_of(history("failover", "switchover"), {}) == losses_of(history("failover"), {})


def test_closing_and_skipping_concern_only_their_own_loss():
    ledger, epoch = Ledger(), history("failover", "failover")
    skips = [skipping_event("ann", 2, ids) for ids in (["b", "a*"], ["c"], ["c"])]
    ledger.apply(Command(1, [closing_event("ann", 1, "waived", "the disks burnt"), *skips]))

    losses = [with_names(loss, ledger.settings) for loss in losses_of(epoch, ledger.settings)]

    assert [(loss.state, loss.closed_by, loss.reason, loss.skipped) for loss in losses] == [
        ("waived", "ann", "the disks burnt", ()),
        ("open", "", "", ("a*", "b", "c")),
    ]


@pytest.mark.parametrize(
    ("first_state", "lineage", "time"), [("open", None, 1), ("waived", None, 2), ("waived", 0, 1), ("waived", 2, 2)]
)
def test_a_caller_is_told_the_first_loss_that_is_open_or_that_it_has_not_seen(first_state, lineage, time):
    first, second = losses_of(history("failover", "failover"), {})

    assert earliest_loss_time([replace(first, state=first_state), second], lineage) == time
