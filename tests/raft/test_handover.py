"""A leader that cannot serve asks one follower after another."""

from types import SimpleNamespace

from raftpay.raft import handover
from raftpay.raft.handover import Handover


def test_every_follower_is_asked_in_turn(monkeypatch) -> None:
    """Only n4 and n5 may be able to serve. The disk of n6 is full."""
    monkeypatch.setattr(handover, "_CANNOT_SERVE_EVERY_S", 0.0)
    asked = []
    engine = SimpleNamespace(hand_over=asked.append, full_disks=SimpleNamespace(blocking=[], followers={"n6"}))
    leader = Handover(engine, None, lambda _lacking_max: ["n2", "n3", "n4", "n5", "n6"], None, None)

    for _ in range(5):
        leader.cannot_serve("the backup target is out of reach")

    assert asked == ["n2", "n3", "n4", "n5", "n2"]
