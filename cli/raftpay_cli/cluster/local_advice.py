"""Adapts the advice of `raftpay status` and `raftpay doctor` to a cluster that `raftpay up` runs."""

import re
from collections.abc import Sequence
from typing import Final

from msgspec.structs import replace

from raftpay.health.findings import Finding
from raftpay.local.control import SOCKET_NAME
from raftpay_cli.settings import CliSettings

_REBUILD: Final = re.compile(r"`raftpay node rebuild(?: --name ([^`]+))?`")


def with_local_advice(settings: CliSettings, findings: Sequence[Finding]) -> list[Finding]:
    """Return the health findings. For a local cluster, add the `raftpay local` commands to any advice to rebuild."""
    if settings.given_addresses or not (settings.config_path().parent / SOCKET_NAME).is_socket():
        return [*findings]
    return [_with_wipe(finding) for finding in findings]


def _with_wipe(finding: Finding) -> Finding:
    # Search the evidence too, because it can quote a node's own advice, which never knows about `raftpay up`.
    if (found := _REBUILD.search(f"{finding.advice} {finding.evidence}")) is None:
        return finding
    name = found[1] or "NAME"
    return replace(
        finding,
        advice=f"{finding.advice} Under `raftpay up`, rebuild a node with `raftpay local wipe {name}`, which deletes "
        f"its data, and then `raftpay local start {name}`.",
    )
