"""Narrows the advice of `raftpay status` and `raftpay doctor` to the commands that fit how the cluster is run.

The advice of a finding is general: it covers both a deployment and a local cluster, whose nodes are run by the
supervisor process of `raftpay up`. For a deployment, this module removes the sentences about `raftpay up`. For a local
cluster, it asks the supervisor which nodes are not running, and advises, for example, `raftpay local start n2`.
"""

import re
from typing import Final

from msgspec.structs import replace

from raftpay.errors import LocalClusterError
from raftpay.health.conditions import START_NODES
from raftpay.health.election_advice import FIRST_START
from raftpay.health.findings import Finding
from raftpay.support.environment import CONFIG_NAME, DATA_DEFAULT, GATEWAY_URL_NAME
from raftpay.support.paths import exists
from raftpay.support.shell import shell_quote
from raftpay_cli.settings import CliSettings
lazy from raftpay.local.control import ControlRequest, send

# Advice that applies only to a local cluster is a sentence of its own, which begins with these words.
_UNDER_UP: Final = re.compile(r" Under `raftpay up`, [^.]*\.")
_SUPERVISOR_TIMEOUT_S: Final = 1.0


def with_fitting_advice(settings: CliSettings, findings: list[Finding]) -> list[Finding]:
    """Return the findings with narrowed advice, or unchanged with --address, which hides how the cluster is run."""
    if settings.given_addresses or not findings:
        return findings
    path = settings.config_path()
    # `raftpay up` writes its gateway's URL into a file beside the cluster file, which shows that it has run there.
    is_made_by_up = path.name == CONFIG_NAME and exists(path.parent / GATEWAY_URL_NAME)
    if not is_made_by_up:
        return _without_local_advice(findings)
    is_default = settings.config is None and path.parent.name == DATA_DEFAULT
    config_option = "" if is_default else f" --config {shell_quote(path)}"
    try:
        nodes = send(path.parent, ControlRequest("list"), timeout_s=_SUPERVISOR_TIMEOUT_S).nodes
    except LocalClusterError:
        return _without_supervisor(settings, findings, config_option)
    commands = {}
    for node in nodes:
        if node.state != "running":
            verb = "resume" if node.state == "paused" else "start"
            commands[node.name] = f"`raftpay local {shell_quote(verb)} {shell_quote(node.name)}{config_option}`"
    return [replace(finding, advice=_local_advice(finding, commands)) for finding in findings]


def _without_local_advice(findings: list[Finding]) -> list[Finding]:
    return [replace(finding, advice=_UNDER_UP.sub("", finding.advice)) for finding in findings]


def _without_supervisor(settings: CliSettings, findings: list[Finding], config_option: str) -> list[Finding]:
    """Fit the advice to a cluster that `raftpay up` made, but does not run now."""
    down = {finding.node for finding in findings if finding.condition == "node_down"}
    if not down.issuperset(settings.named_addresses()):
        # A node answers although no supervisor runs, so somebody now runs this cluster by hand.
        return _without_local_advice(findings)
    advice = f"This local cluster is stopped. Start it with `raftpay up{config_option}`."
    return [replace(finding, advice=advice) for finding in findings]


def _local_advice(finding: Finding, commands: dict[str, str]) -> str:
    """Return the advice for a cluster under `raftpay up`. `commands` says how to bring back each missing node."""
    if finding.condition == "node_down" and finding.node in commands:
        return f"Bring it back with {commands[finding.node]}."
    if not commands:
        return finding.advice
    # Drop the advice for a first start, and put the exact commands in place of the general advice to start the nodes.
    bring_back = f"Start the missing nodes: {', '.join(commands.values())}."
    return finding.advice.replace(FIRST_START, "").replace(START_NODES, bring_back)
