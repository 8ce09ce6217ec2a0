"""The tests of raftpay's safeguards against upstream bugs use the fixtures of tests/raft."""

from tests.raft.conftest import clock, lab

__all__ = ["clock", "lab"]
