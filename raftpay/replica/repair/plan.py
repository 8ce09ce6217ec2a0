"""Decides what a node does about the damage that keeps it from starting. It does no I/O.

The first row that fits applies. After asking the peers, the node takes a new survey and decides again.

| journal | other findings | plan |
| --- | --- | --- |
| unusable | | ask the peers. That cannot help this node, but it serves its files to them meanwhile |
| has a gap | | ask the peers for the damaged files, then for the entries, and last for a snapshot |
| salvaged | | write the journal anew, and start |
| intact | something was fetched | start |
| intact | damaged history that no snapshot names, and none that one does | remove it, and start. It is sealed again |
| intact | damaged files that a snapshot names | ask the peers for them |
| intact | | refuse, because the cause is nothing that a peer could replace |

A node starts only with every entry that it may have acknowledged. So it keeps its vote.
"""

from dataclasses import dataclass
from enum import Enum, auto

from raftpay.storage.snapshots import LIST_SUFFIX, StateFile, is_segment_file


class JournalState(Enum):
    """The state of the log after the newest usable snapshot."""

    INTACT = auto()
    # All entries are in memory, but not in a journal that opens.
    SALVAGED = auto()
    HAS_GAP = auto()
    # Nothing can tell which entries it had.
    UNUSABLE = auto()


@dataclass(frozen=True, slots=True, kw_only=True)
class Survey:
    """What a data directory lacks for a start."""

    journal: JournalState
    # The files that a snapshot names, and that are damaged or missing.
    damaged_files: tuple[StateFile, ...]
    # The damaged files of history that were sealed after the snapshots, and the catalogs that list them.
    unnamed_history: tuple[str, ...]
    # The snapshots that lack a table file, and are newer than the newest usable one.
    unusable_snapshots: tuple[str, ...]
    has_fetched: bool


@dataclass(frozen=True, slots=True)
class AskPeers:
    files: tuple[StateFile, ...]
    wants_entries: bool = False


@dataclass(frozen=True, slots=True)
class Start:
    """Change the disk like this, and try another start."""

    writes_journal: bool = False
    # A start tries only the newest two snapshots, so unusable ones must not hide the one that the journal continues.
    removed_snapshots: tuple[str, ...] = ()
    removed_history: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class Refuse:
    pass


Plan = AskPeers | Start | Refuse


def plan_repair(survey: Survey) -> Plan:
    plan = _choose(survey)
    if isinstance(plan, Start):
        assert survey.journal is (JournalState.SALVAGED if plan.writes_journal else JournalState.INTACT), survey
        assert plan.writes_journal or plan.removed_history or survey.has_fetched, "the next start would fail alike"
        assert not any(file.name in plan.removed_history for file in survey.damaged_files), "a snapshot needs it"
    return plan


def _choose(survey: Survey) -> Plan:
    if survey.journal in (JournalState.UNUSABLE, JournalState.HAS_GAP):
        return AskPeers(survey.damaged_files, wants_entries=survey.journal is JournalState.HAS_GAP)
    if survey.journal is JournalState.SALVAGED:
        return Start(writes_journal=True, removed_snapshots=survey.unusable_snapshots)
    if survey.has_fetched:
        return Start(removed_snapshots=survey.unusable_snapshots)
    # While a list is damaged, the files in it only seem to be unnamed. Other damaged files must not hold up the
    # removal: a summary that only the previous snapshot names may be gone from all peers, and no start needs it.
    lacks_history = any(file.name.endswith(LIST_SUFFIX) or is_segment_file(file.name) for file in survey.damaged_files)
    if survey.unnamed_history and not lacks_history:
        return Start(removed_history=survey.unnamed_history)
    return AskPeers(survey.damaged_files) if survey.damaged_files else Refuse()
