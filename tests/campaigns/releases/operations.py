"""What an operator does with the nodes of any release: bootstrap, wait for seals and backups, and restore."""

import time
from collections.abc import Callable

from raftpay_cli.root import run
from tests.releases.table import DEADLINE_S, PRESENT, Code, Nodes, Release

CodeOf = Callable[[Release], Code]
MakeNodes = Callable[..., Nodes]
# What `go_on` of user.py is told.
RESULTS = [
    "exists",
    "id_already_failed",
    "credit_account_frozen",
    "exceeds_reversible_amount",
    "created",
    "created",
    "created",
    "pending_transfer_already_posted",
]


def bootstrap(release: Release, old: Code, nodes: Nodes) -> None:
    nodes.run(old)
    old.run(nodes.directory, ["must", *(["found"] if release.needs_bootstrap else [])], ["open_accounts"])


def wait_sealed(nodes: Nodes, count: int = 1) -> None:
    def is_sealed() -> bool | None:
        found = ([*(node.data / "archive").glob("*-transfers.parquet")] for node in nodes.config.nodes.values())
        return min(map(len, found)) >= count or None

    nodes.wait(is_sealed, DEADLINE_S, "history is not sealed")


def restore(make_nodes: MakeNodes, target: str) -> Nodes:
    """A running cluster of the present code with the ledger of that backup."""
    nodes = make_nodes("restored")
    PRESENT.run(nodes.directory, ["must", f"restore --from {target}"])
    nodes.run(PRESENT)
    PRESENT.run(nodes.directory, ["must", "open --yes", "admit --yes"])
    return nodes


def command(nodes: Nodes, line: str) -> int:
    return run(["--config", str(nodes.config_path), "--deadline", str(DEADLINE_S), *line.split()])


def wait_backed_up(nodes: Nodes) -> None:
    """Wait until the continuous backup has everything that was acknowledged before this call."""
    begun = time.monotonic()

    def is_current() -> bool | None:
        elapsed_s = time.monotonic() - begun
        found = [status.shipping for status in map(nodes.probe, nodes.names) if status and status.shipping]
        return any(each.is_shipping and each.behind_s + 1 < elapsed_s for each in found) or None

    nodes.wait(is_current, DEADLINE_S, "the backup is stalled", pause_s=0.25)
