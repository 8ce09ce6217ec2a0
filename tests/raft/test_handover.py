"""A leader that cannot serve asks one follower after another."""

from types import SimpleNamespace

from raftpay.raft import handover
from raftpay.raft.handover import Handover


def test_every_follower_is_asked_in_turn(monkeypatch) -> None:
    """Only the last two of five nodes may be able to serve."""
    monkeypatch.setattr(handover, "_CANNOT_SERVE_EVERY_S", 0.0)
    asked = []
    leader = Handover(
        SimpleNamespace(hand_over=asked.append), None, lambda _lacking_max: ["n2", "n3", "n4", "n5"], None, None
    )

    for _ in range(5):
        leader.cannot_serve("the backup target is out of reach")

    assert asked == ["n2", "n3", "n4", "n5", "n2"]
