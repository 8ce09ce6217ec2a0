"""Makes up the status of a node."""

from raftpay.client import NodeStatus


def status(name: str, **differing: object) -> NodeStatus:
    fields: dict[str, object] = {
        "name": name,
        "cluster_id": "test",
        "version": "1",
        "role": "follower",
        "leader": None,
        "leader_address": None,
        "term": 3,
        "commit_index": 9,
        "applied_index": 9,
        "last_index": 9,
        "synced_index": 9,
        "ledger_time": 0,
        "accounts": 0,
        "transfers": 0,
        "pendings": 0,
        "uptime_s": 1.0,
        "has_quorum": False,
        "peers": [],
        "is_compiled": True,
        "data_directory": "n",
        "pid": 1,
    }
    return NodeStatus(**{**fields, **differing})  # type: ignore[arg-type]  # each of its own type
