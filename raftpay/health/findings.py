"""What the doctor says: causes, findings, and the words for figures in them."""

from enum import StrEnum

from msgspec import Struct


class Cause(StrEnum):
    """The classes of conditions. Programs rely on this list, so a new condition takes one of these."""

    NO_QUORUM = "no_quorum"
    NODE_DOWN = "node_down"
    DAMAGE = "damage"
    STARVED_CPU = "starved_cpu"
    SLOW_LINK = "slow_link"
    LOSSY_LINK = "lossy_link"
    SLOW_DISK = "slow_disk"
    DISK_FILLING = "disk_filling"
    MEMORY_FILLING = "memory_filling"
    BACKUP_STALLED = "backup_stalled"
    CLOCK = "clock"
    LAGGING = "lagging"
    UNUSUAL_REFUSALS = "unusual_refusals"
    CERTIFICATE_EXPIRING = "certificate_expiring"
    UNKNOWN = "unknown"


class Finding(Struct, frozen=True, kw_only=True):
    """One thing that is wrong. All texts are plain, and may quote what a node said.

    node: None if no single node is to blame. title: the finding in a few words, such as "n2 has a slow disk".
    since_s: when it began, in seconds since the epoch, at most as far back as the samples reach; None if unknown.
    until_s: when it ended; None while it lasts. effect: on payments.
    explanation: the comparisons that led to it; for a slow node, the path through the model.
    condition: its name in docs/reference/conditions.md. is_critical: payments have stopped, or are at risk.
    """

    node: str | None
    cause: Cause
    title: str
    since_s: float | None = None
    until_s: float | None = None
    evidence: str
    effect: str
    advice: str
    explanation: list[str] = []
    condition: str = ""
    is_critical: bool = False


class Diagnosis(Struct, frozen=True, kw_only=True):
    """The cluster at one moment. summary: one sentence. time_s: in seconds since the epoch.

    pending: what may be a restart or an election, and becomes a finding if it lasts a few more seconds.
    notes: what could not be judged.
    """

    summary: str
    time_s: float
    leader: str | None
    findings: list[Finding]
    pending: list[Finding] = []
    notes: list[str] = []


def span(seconds: float) -> str:
    """0.4 ms, 25 ms, 3.2 s, 42 s, 3 min, 2 h, 5 d."""
    for least, size, unit in ((172_800, 86_400, "d"), (7200, 3600, "h"), (120, 60, "min"), (1, 1, "s")):
        if seconds >= least:
            return f"{figure(seconds / size)} {unit}"
    return f"{figure(seconds * 1000)} ms"


def size(count_bytes: float) -> str:
    for least, unit in ((1e9, "GB"), (1e6, "MB")):
        if count_bytes >= least:
            return f"{figure(count_bytes / least)} {unit}"
    return f"{count_bytes / 1000:.0f} kB"


def figure(number: float) -> str:
    return f"{number:,.0f}" if abs(number) >= 9.95 else f"{round(number, 2):.2g}"
