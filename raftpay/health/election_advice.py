"""Says why no node leads, and what to do. It repeats what the nodes report, and guesses no cause."""

from typing import Final

from raftpay.health.conditions import CONDITIONS
from raftpay.health.observations import ClusterMoment

FIRST_START: Final = (
    "If this cluster has never run, start each node with `sudo systemctl start raftpay@NAME` or `raftpay node run "
    "--name NAME`, and then run `raftpay found`. If it has run before: "
)
_OLD_COPIES: Final = (
    'If data directories are older copies, keep them all, and see "Volumes came back from snapshots" in the runbook.'
)


def election_advice(moment: ClusterMoment, *, has_majority: bool) -> str:
    """`has_majority` says that most voters are up."""
    usual = CONDITIONS["no_quorum"].advice
    statuses = [status for node in moment.nodes if not node.is_spare and (status := moment.status(node))]
    waiting = [status for status in statuses if status.waits_for]
    if waiting and not any(status.members_index for status in statuses):
        return f"A node says: {waiting[0].waits_for}."
    if moment.is_present and not moment.statuses and not any(node.samples for node in moment.nodes):
        return FIRST_START + usual
    if not has_majority:
        return usual
    said = [f"{status.name} says: {status.waits_for}." for status in waiting if status.members_index]
    voting = [status for status in statuses if status.is_voter and status.members_index]
    lacks_votes = 2 * len(voting) <= sum(node.is_voter for node in moment.nodes)
    if statuses and (lacks_votes or all(status.waits_for for status in voting)):
        advice = f"{_OLD_COPIES} {usual}"
    elif full := [status.name for status in statuses if status.is_disk_full]:
        advice = f"If no election ends within seconds, free disk space on {', '.join(full)}: a reserve may be used up."
    elif unable := [status for status in statuses if status.file_error]:
        advice = " ".join(f"{status.name} cannot store a vote: {status.file_error}." for status in unable)
    elif links := _silent_links(moment):
        advice = (
            f"A majority is up, but {'; '.join(links)}. If that lasts, check their peer ports; their logs may say "
            "more. Under `raftpay up`, `raftpay local heal` ends a cut."
        )
    else:
        advice = "A majority is up, so an election should end within seconds. If it does not, the nodes' logs say why."
    return " ".join([*said, advice])


def _silent_links(moment: ClusterMoment) -> list[str]:
    """Describe which running voters have no connection to another, or get no replies on it."""
    up = {node.name: node for node in moment.nodes if node.is_voter and moment.is_up(node)}
    links = []
    for name, node in up.items():
        status = moment.status(node)
        silent = set() if status is None else {peer.name for peer in status.peers if not peer.connected}
        if (sample := moment.latest(node)) is not None:
            silent |= {other for other, link in sample.peers.items() if not link.replies}
        if unreached := sorted(silent & up.keys()):
            links.append(f"{name} does not reach {', '.join(unreached)}")
    return links
