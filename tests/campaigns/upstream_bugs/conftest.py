"""The tests of raftpay's safeguards against upstream bugs use the fixtures of tests/raft."""

from tests.raft import conftest

clock = conftest.clock
lab = conftest.lab
