"""Narrows the advice of `raftpay status` and `raftpay doctor` to the commands that fit how the cluster is run."""

import re
import shlex
from typing import Final

from msgspec.structs import replace

from raftpay.environment import CONFIG_NAME, DATA_DEFAULT, GATEWAY_URL_NAME
from raftpay.errors import LocalClusterError
from raftpay.health.conditions import START_NODES
from raftpay.health.election_advice import FIRST_START
from raftpay.health.findings import Finding
from raftpay.local.control import ControlRequest, send
from raftpay_cli.settings import CliSettings

# Advice that applies only to a local cluster is a sentence of its own, which begins with these words.
_UNDER_UP: Final = re.compile(r" Under `raftpay up`, [^.]*\.")
_SUPERVISOR_TIMEOUT_S: Final = 1.0


def with_fitting_advice(settings: CliSettings, findings: list[Finding]) -> list[Finding]:
    """Return the findings with narrowed advice. With --address, it is unknown how the cluster is run."""
    if settings.given_addresses or not findings:
        return findings
    path = settings.config_path()
    if path.name == CONFIG_NAME and (path.parent / GATEWAY_URL_NAME).exists():
        option = f" --config {shlex.quote(str(path))}"
        if settings.config is None and path.parent.name == DATA_DEFAULT:
            option = ""
        try:
            nodes = send(path.parent, ControlRequest("list"), timeout_s=_SUPERVISOR_TIMEOUT_S).nodes
        except LocalClusterError:
            # If a node answers although no supervisor runs, somebody now runs this cluster by hand.
            down = {finding.node for finding in findings if finding.condition == "node_down"}
            if down >= settings.named_addresses().keys():
                advice = f"This local cluster is stopped. Start it with `raftpay up{option}`."
                return [replace(finding, advice=advice) for finding in findings]
        else:
            commands = {
                node.name: f"`raftpay local {'resume' if node.state == 'paused' else 'start'} {node.name}{option}`"
                for node in nodes
                if node.state != "running"
            }
            return [replace(finding, advice=_local_advice(finding, commands)) for finding in findings]
    return [replace(finding, advice=_UNDER_UP.sub("", finding.advice)) for finding in findings]


def _local_advice(finding: Finding, commands: dict[str, str]) -> str:
    """Return the advice for a cluster under `raftpay up`. `commands` says how to bring back each missing node."""
    if finding.condition == "node_down" and finding.node in commands:
        return f"Bring it back with {commands[finding.node]}."
    if not commands:
        return finding.advice
    bring_back = f"Start the missing nodes: {', '.join(commands.values())}."
    return finding.advice.replace(FIRST_START, "").replace(START_NODES, bring_back)
