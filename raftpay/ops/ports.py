"""The former path of `raftpay.local.ports`, for programs written against an earlier release."""

from raftpay.local.ports import LOOPBACK, fixed_ports, free_pairs, free_ports

__all__ = ["LOOPBACK", "fixed_ports", "free_pairs", "free_ports"]
