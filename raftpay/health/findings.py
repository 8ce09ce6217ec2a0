"""The results of a health check (causes, findings and the diagnosis), and the formatting of numbers in their texts."""

from enum import StrEnum

from msgspec import Struct


class Cause(StrEnum):
    """The broad categories of problems. Users' programs depend on this list, so never add a value to it."""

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
    """One problem that was found in the cluster. Its texts contain no markup, and can quote a node's own messages.

    `node` is null if no single node is to blame. `title` is a few words, such as "n2 has a slow disk", and `condition`
    is the problem's name in docs/reference/conditions.md. `effect` says how payments are affected. `is_critical` is
    true if payments have stopped or are at risk.

    `since_s` and `until_s` are the problem's start and end, in seconds since the epoch. `since_s` is null if unknown,
    and is never earlier than the nodes' oldest measurements. `until_s` is null while the problem lasts. `explanation`
    lists the comparisons that led to the finding. For a slow node, these are the steps of a decision tree.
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

    @property
    def key(self) -> tuple[str | None, str]:
        """The node and the condition. Two findings with the same key are about the same problem."""
        return self.node, self.condition


class Diagnosis(Struct, frozen=True, kw_only=True):
    """The health of the cluster at `time_s`, in seconds since the epoch, with a one-sentence `summary`.

    `pending` lists problems that may be just a restart or an election, and become findings if they last a few more
    seconds. `notes` says which nodes are catching up, what could not be checked, and what is risky in the set-up.
    """

    summary: str
    time_s: float
    leader: str | None
    findings: list[Finding]
    pending: list[Finding] = []
    notes: list[str] = []


def span(seconds: float) -> str:
    """Format a duration in a suitable unit, such as "0.4 ms", "3.2 s", "3 min" or "5 d"."""
    for threshold_s, unit_s, unit in ((172_800, 86_400, "d"), (7200, 3600, "h"), (120, 60, "min"), (1, 1, "s")):
        if seconds >= threshold_s:
            return f"{figure(seconds / unit_s)} {unit}"
    return f"{figure(seconds * 1000)} ms"


def size(count_bytes: float) -> str:
    """Format a number of bytes in a suitable unit, such as "40 kB" or "1.5 GB"."""
    for unit_bytes, unit in ((1e9, "GB"), (1e6, "MB")):
        if count_bytes >= unit_bytes:
            return f"{figure(count_bytes / unit_bytes)} {unit}"
    return f"{count_bytes / 1000:.0f} kB"


def figure(number: float) -> str:
    """Format a number briefly: as a whole number from about 10 up ("1,234"), else with up to two digits ("3.2")."""
    return f"{number:,.0f}" if abs(number) >= 9.95 else f"{round(number, 2):.2g}"
