"""The kinds of log entries, by the first byte of their payload. PySyncObj's are 0 to 3; 2 and 3 are never used here.

The engine's log: the journal, and the configurations that come and go with its entries (configurations.py).

It also serves PySyncObj as its journal object, and keeps term and vote for it in the hard state.

Whether a data directory's journal and snapshots fit together, and how to repair them after a crash in between.

Called once, when a node opens its data directory. An install first makes the snapshot durable, then restarts the
journal after it. So a journal that lacks the newest snapshot's entry, or has another in its place, has not been reset
yet.
"""

from collections.abc import Callable, Iterable
from typing import Final, Protocol

from raftpay.errors import CorruptionError
from raftpay.raft.configurations import (
    BOOTSTRAP_INDEX,
    Configurations,
    Members,
    bootstrap_id,
    decode_members,
    encode_members,
)
from raftpay.storage.hard_state import HardStateFile
from raftpay.storage.journal import Entry, Journal
from raftpay.storage.journal_format import REBUILD_ADVICE, without_advice
from raftpay.storage.snapshots import SnapshotInfo, SnapshotStore, expand_file_lists

# A command for the state machine.
REGULAR: Final = b"\x00"
# The first entry of a leader's term.
NO_OP: Final = b"\x01"
# A configuration: the members from this entry on.
MEMBERS: Final = b"\x10"


# Limits how much is applied in one go on the loop, or sent as one message; stock PySyncObj takes the whole rest of the
# log.
SLICE_BYTES_MAX: Final = 256 * 1024


class RaftLog:
    """The log of one node. Methods with names likeThis are PySyncObj's.

    snapshot: the one that the machine was restored from.
    """

    def __init__(self, journal: Journal, hard_state: HardStateFile, snapshot: SnapshotInfo | None = None) -> None:
        self.journal = journal
        self.hard_state = hard_state
        self.configurations = Configurations()
        if snapshot is not None:
            self._install_members(snapshot)
        elif hard_state.bootstrap_config:
            self.configurations.append(BOOTSTRAP_INDEX, decode_members(hard_state.bootstrap_config))
        for index in journal.indexes_starting_with(MEMBERS[0]):
            if index > self.configurations.index:
                self.configurations.append(index, decode_members(journal.entry(index).payload[1:]))
        # A directory of an earlier release stores at most the configuration that the cluster was founded with.
        self._bootstrap_id = hard_state.bootstrap_id or (
            bootstrap_id(hard_state.bootstrap_config) if hard_state.bootstrap_config else 0
        )

    def add(self, command: bytes, idx: int, term: int) -> None:
        """Append an entry: written, not yet fsynced. Raises DiskFullError with the log unchanged."""
        members = decode_members(command[1:]) if command[:1] == MEMBERS else None
        self.journal.append(idx, term, command)
        if members is not None:
            self.configurations.append(idx, members)

    def __len__(self) -> int:
        return self.journal.last_index

    def __getitem__(self, place: int) -> tuple[bytes, int, int]:
        """PySyncObj reads only index and term of the last entry, since it neither applies nor sends entries."""
        assert place == -1, f"the engine reads the entry at place {place} of its log"
        return b"", self.journal.last_index, self.journal.last_term

    def committed(self, first: int, last: int) -> list[Entry]:
        """The entries from first to last that are applied in one go: at most a slice, at least one."""
        return self.journal.entries(first, last, bytes_max=SLICE_BYTES_MAX) if first <= last else []

    def install(self, info: SnapshotInfo, *, keeps_log: bool) -> None:
        """Continue after a snapshot; without keeps_log the log starts anew there, durably before this returns.

        Raises DiskFullError with the log unchanged.
        """
        if not keeps_log:
            self.journal.reset(info.index, info.term)
        self._install_members(info, keeps_log=keeps_log)

    def _install_members(self, info: SnapshotInfo, *, keeps_log: bool = False) -> None:
        members = decode_members(info.header.members)
        if members:
            self.configurations.install(info.index, members, keeps_log=keeps_log)

    def truncate_from(self, index: int) -> None:
        """Remove the entries from index on, durably before this returns."""
        self.journal.truncate_from(index)
        self.configurations.truncate_from(index)

    def members_at(self, index: int) -> bytes | None:
        """The configuration in force at an entry, for a snapshot of it; None where it is not known here."""
        members = self.configurations.at(index)
        return None if members is None else encode_members(members)

    @property
    def is_fresh(self) -> bool:
        """Nothing has been written except what is in every log."""
        return (self.journal.first_index, self.journal.last_index, self.configurations.index) == (1, 1, 0)

    @property
    def bootstrap_id(self) -> int:
        """Which founding of the cluster this log belongs to; 0 while that is not known."""
        return self._bootstrap_id

    def found(self, members: Members) -> None:
        """Start with these members, durably."""
        bootstrap_config = encode_members(members)
        self.hard_state.found(bootstrap_config, bootstrap_id(bootstrap_config))
        self._bootstrap_id = self.hard_state.bootstrap_id
        self.configurations.append(BOOTSTRAP_INDEX, members)

    def join(self, bootstrap_config: int) -> None:
        """Belong to that founding from now on, durably."""
        self.hard_state.join(bootstrap_config)
        self._bootstrap_id = bootstrap_config

    def setCurrentTerm(self, term: int, voted_for: str | None) -> None:
        """Save term and vote before sending anything that depends on them (Raft paper 5.2)."""
        if (term, voted_for) != (self.hard_state.term, self.hard_state.voted_for):
            self.hard_state.save(term, voted_for)

    def getCurrentTerm(self) -> int:
        return self.hard_state.term

    def getVotedForNodeId(self) -> str | None:
        return self.hard_state.voted_for

    def getRaftCommitIndex(self) -> int:
        # A commit index from disk may be ahead of a log that lost its tail; then one node could acknowledge alone
        # (defect D16). The leader sends it after each start; the engine sets what its snapshot proves.
        return 1

    def setRaftCommitIndex(self, commit_index: int) -> None:
        """Not stored, for the reason given in getRaftCommitIndex."""

    def onOneSecondTimer(self) -> None:
        """PySyncObj writes its meta file here; our hard state is written when it changes."""


class Restorable(Protocol):
    """The part of a state machine that loads a snapshot."""

    def load(self, chunks: Iterable[bytes]) -> Callable[[], object]: ...


def holds_entry(journal: Journal, index: int, term: int) -> bool:
    """Whether the journal has this entry with this term, or starts right after it."""
    return journal.first_index - 1 <= index <= journal.last_index and journal.term_at(index) == term


def align_journal(journal: Journal, snapshots: SnapshotStore) -> SnapshotInfo | None:
    """The snapshot to start from, None for the beginning of the log. The journal continues after it.

    Raises CorruptionError if neither yields the whole state (D8): an empty state would be taken for the truth.
    """
    newest = snapshots.newest
    reached = 0 if newest is None else newest.index
    if journal.first_index - 1 > reached:
        found = (
            "there is no intact snapshot"
            if newest is None
            else f"the newest intact snapshot {newest.name} reaches only to {reached}"
        )
        damaged = "".join(f"; {without_advice(reason)}" for _, reason in snapshots.damaged)
        raise CorruptionError(
            f"the journal begins with entry {journal.first_index}, and {found}{damaged}. {REBUILD_ADVICE}"
        )
    if newest is not None and not holds_entry(journal, newest.index, newest.term):
        journal.reset(newest.index, newest.term)
    return newest


def restore_state_machine(journal: Journal, snapshots: SnapshotStore, machine: Restorable) -> None:
    """Restore the machine to the state at which the log continues. Raises like `align_journal`, and the machine's
    errors.
    """
    info = align_journal(journal, snapshots)
    if info is None:
        return
    try:
        become = machine.load(snapshots.chunks(info))
    except CorruptionError as error:
        # Checked only now: a missing file does no harm if the state contains everything that was in it.
        files = expand_file_lists(snapshots.disk, info.header.files)
        lacking = [file.name for file, is_here in files if not is_here]
        if not lacking:
            raise
        more = f" (and {len(lacking) - 1} more)" if len(lacking) > 1 else ""
        raise CorruptionError(
            f"{lacking[0]}{more} is missing, and {info.name} cannot be used without it. {REBUILD_ADVICE}"
        ) from error
    become()
