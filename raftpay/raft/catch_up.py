"""Whether a data directory's journal and snapshots fit together, and how to repair them after a crash in between.

Called once, when a node opens its data directory. An install first makes the snapshot durable, then restarts the
journal after it. So a journal that lacks the newest snapshot's entry, or has another in its place, has not been reset
yet.
"""

from collections.abc import Callable, Iterable
from typing import Protocol

from raftpay.errors import CorruptionError
from raftpay.storage.journal import Journal
from raftpay.storage.records import REBUILD_ADVICE, without_advice
from raftpay.storage.snapshots import SnapshotInfo, SnapshotStore
from raftpay.storage.state_files import expand_file_lists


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
