"""Holding an upgrade from command version 1 to 2, and finishing it."""

import pytest

from raftpay.errors import MembershipError
from tests.raft.engine_group import Lab


def restart(lab: Lab, names: str, version: int, held: int = 0) -> None:
    for name in names.split():
        lab.kill(name)
        lab.command_versions[name], lab.held_versions[name] = version, held
        lab.start(name)
        lab.connect_all()
        lab.run_s(2, step_s=0.05)


def state(lab: Lab) -> tuple[int, list[str]]:
    membership = lab.members[lab.leader()].engine.membership
    return membership.command_version, membership.upgrade_holders


def finish(lab: Lab) -> None:
    lab.members[lab.leader()].engine.changes.finish_upgrade(2, lambda *_: None)
    lab.run_s(0.5)


def test_one_node_holds_the_version_even_while_it_is_down(lab: Lab) -> None:
    restart(lab, "n1", 2, held=1)
    restart(lab, "n2 n3", 2)
    assert state(lab) == (1, ["n1"])

    lab.kill("n1")
    restart(lab, "n2 n3", 2)

    assert state(lab)[0] == 1
    with pytest.raises(MembershipError, match="n1 is not connected"):
        finish(lab)


def test_a_hold_can_be_added_during_the_roll_and_is_finished_only_when_all_are_upgraded(lab: Lab) -> None:
    restart(lab, "n1 n2", 2)
    restart(lab, "n2", 2, held=1)
    with pytest.raises(MembershipError, match="n3 runs an older release"):
        finish(lab)
    restart(lab, "n3", 2)
    assert state(lab) == (1, ["n2"])

    finish(lab)

    assert state(lab) == (2, [])


def test_a_finished_upgrade_cannot_be_held_back_again(lab: Lab) -> None:
    restart(lab, "n1 n2 n3", 2, held=1)
    finish(lab)

    restart(lab, "n1", 1)
    restart(lab, "n1 n2 n3", 2, held=1)
    lab.wipe("n2")
    lab.run_s(3, step_s=0.05)

    assert state(lab) == (2, [])


def test_a_hold_does_not_raise_an_even_older_version(lab: Lab) -> None:
    restart(lab, "n1 n2 n3", 3, held=2)

    assert state(lab) == (1, lab.names)
