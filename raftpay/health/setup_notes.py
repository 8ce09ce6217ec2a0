"""Notes on how a cluster is set up. They are no findings: the operator may intend them, so no exit code changes."""

from collections.abc import Sequence

from raftpay.protocol import NodeStatus


def quota_notes(statuses: Sequence[NodeStatus]) -> list[str]:
    """Return a note for each quota that differs between these nodes."""
    quotas = {
        "accounts_max": {status.name: status.accounts_max for status in statuses},
        "open_holds_max": {status.name: status.open_holds_max for status in statuses},
    }
    notes = []
    for key, by_node in quotas.items():
        if len(set(by_node.values())) > 1:
            listed = ", ".join(f"{name} has {f'{limit:,}' if limit else 'none'}" for name, limit in by_node.items())
            notes.append(
                f"The quota {key} differs, and only the leader's applies: {listed}. Make it the same in every cluster "
                "file, and restart the changed nodes one by one."
            )
    return notes
