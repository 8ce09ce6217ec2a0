"""Consensus: PySyncObj behind one facade. Payloads are bytes; only the state machine interprets them."""

from raftpay.raft.node import PeerStatus, RaftNode
from raftpay.raft.options import RaftOptions
from raftpay.raft.state_machine import SnapshotOptions, SnapshotParts, StateMachine, StateSnapshot

__all__ = ["PeerStatus", "RaftNode", "RaftOptions", "SnapshotOptions", "SnapshotParts", "StateMachine", "StateSnapshot"]
