"""The former path of `raftpay.drills.standards`, for programs written against an earlier release."""

from raftpay.drills.standards import answers

__all__ = ["answers"]
