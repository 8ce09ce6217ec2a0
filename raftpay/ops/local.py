"""The former path of `raftpay.local.cluster`, for programs written against an earlier release."""

from raftpay.local.cluster import CONFIG_NAME, LocalCluster, NodeState

__all__ = ["CONFIG_NAME", "LocalCluster", "NodeState"]
