"""What was backed up of one founding of a cluster, and how the ledger after any log entry is put together from it.

Pure: backups.py reads and writes the objects.
"""

import hashlib
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Final

import msgspec
from msgspec import Struct

from raftpay.errors import CorruptionError, Rejected
from raftpay.recovery.blocks import UNKNOWN_LINK, LogBlock, contiguous_blocks, gaps

FORMAT_VERSION: Final = 2
STATES: Final = "states"
# In place of a successor whose name cannot be read.
DAMAGED_SUCCESSOR: Final = -1
_INDEX_MAX: Final = 10**20 - 1


class SnapshotObject(Struct, frozen=True):
    """index, term: of the last entry included. digest: SHA-256 in hex."""

    index: int
    term: int
    digest: str


class SavedState(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The ledger after one committed entry, as a running node had it.

    bootstrap_id: the founding of the cluster that the entry belongs to. node: where it was taken.
    taken_ns: by that machine's clock. index: of the entry. digest: of the ledger after it, from the node's memory.
    snapshot: an earlier state, from which the log leads to this one; None if the log has everything.
    Since format 2: link: of the log after the entry. peers: the members' peer addresses by name. lease_s: as
        configured. is_unopened: it is a standby's, or that of a restored cluster which nobody has opened.
    """

    # By a factory, so that it is written although it is the default.
    version: int = msgspec.field(default_factory=lambda: FORMAT_VERSION)
    cluster_id: str
    founding_id: int
    node: str
    taken_ns: int
    index: int
    digest: str
    snapshot: SnapshotObject | None
    link: str = UNKNOWN_LINK
    peers: dict[str, str] = {}
    lease_s: float = 0.0
    is_unopened: bool = False

    @property
    def start(self) -> int:
        """The last entry in its snapshot."""
        return 0 if self.snapshot is None else self.snapshot.index

    @property
    def prefix(self) -> str:
        """Its name without the hash. A listing of format 2 gives the newest of a founding first."""
        if self.version == 1:
            return f"{STATES}/"
        return f"{STATES}/{states_prefix(self.cluster_id, self.founding_id)}{_INDEX_MAX - self.index:020d}-"

    @property
    def name(self) -> str:
        """Of its record."""
        return f"{self.prefix}{hashlib.sha256(msgspec.json.encode(self)).hexdigest()}"


def states_prefix(cluster_id: str, bootstrap_id: int) -> str:
    return f"v.{cluster_id}.{bootstrap_id:x}."


@dataclass(frozen=True, slots=True)
class RestoreRecipe:
    """How to rebuild the ledger after the entry `index`: from a snapshot, None for an empty ledger, and the entries
    after it.

    states: what running nodes had, by entry; the rebuilt ledger must have the same digests.
    older: the recipe for the same ledger from an older snapshot; raises Rejected if the log does not lead there. None
        if there is no snapshot.
    spares: all blocks, by first; others may have the entries of one that is damaged.
    """

    cluster_id: str
    bootstrap_id: int
    index: int
    snapshot: SnapshotObject | None
    blocks: Sequence[LogBlock]
    states: Mapping[int, SavedState]
    older: "Callable[[], RestoreRecipe] | None" = None
    spares: Sequence[LogBlock] = ()

    @property
    def first(self) -> int:
        """The first entry to apply."""
        return 1 if self.snapshot is None else self.snapshot.index + 1


@dataclass(frozen=True, slots=True)
class BackupHistory:
    """The backup of one founding of a cluster. states, blocks: by their entries.

    heir: the founding that has taken over from it; 0 for none, or DAMAGED_SUCCESSOR.
    damage: what is wrong with each record of it that could not be read.
    whole: if this is only what the newest ledger needs, it loads all the rest.
    """

    cluster_id: str
    bootstrap_id: int
    states: Sequence[SavedState]
    blocks: Sequence[LogBlock]
    successor: int = 0
    damage: Sequence[str] = ()
    whole: "Callable[[], BackupHistory] | None" = None

    @property
    def snapshots(self) -> list[SnapshotObject]:
        """Newest first."""
        found = {state.snapshot.index: state.snapshot for state in self.states if state.snapshot is not None}
        return [found[index] for index in sorted(found, reverse=True)]

    @property
    def first_ns(self) -> int:
        """When the oldest state was taken."""
        return min((state.taken_ns for state in self.states), default=self.last_ns)

    @property
    def last_ns(self) -> int:
        """When anything was backed up last."""
        return max([0, *(state.taken_ns for state in self.states), *(block.time_ns for block in self.blocks)])

    @property
    def end(self) -> int:
        """The last entry. That of a state counts even if the log does not reach it: it must not go unnoticed."""
        newest = next(iter(self.snapshots), None)
        return max([self.reach(newest).index, *(state.index for state in self.states)])

    @property
    def gaps(self) -> list[tuple[int, int]]:
        """The first and last entries of each part of the log that is missing after the oldest snapshot."""
        return gaps(self.blocks, min((state.start for state in self.states), default=0))

    @property
    def cut_off(self) -> str:
        """Says so if entries were backed up that cannot be restored, because earlier ones are missing; else ""."""
        end, last = self.end, max((block.last for block in self.blocks), default=0)
        return f"entry {end + 1:,} is missing from the backup, which goes on up to {last:,}" if last > end else ""

    def reach(self, snapshot: SnapshotObject | None) -> RestoreRecipe:
        """From that snapshot, or from an empty ledger, as far as the log goes without a gap."""
        chain = contiguous_blocks(self.blocks, 0 if snapshot is None else snapshot.index)
        index = chain[-1].last if chain else 0 if snapshot is None else snapshot.index
        states = {state.index: state for state in self.states}
        return RestoreRecipe(self.cluster_id, self.bootstrap_id, index, snapshot, chain, states, spares=self.blocks)

    def recipe(self, index: int) -> RestoreRecipe:
        """How to rebuild the ledger after that entry.

        Raises Rejected if something that it takes was not backed up, CorruptionError if no state can be read.
        """
        if not self.states and self.damage:
            raise CorruptionError(self.damage[0])
        return self._recipe(index, index)

    def _recipe(self, index: int, start_max: int) -> RestoreRecipe:
        """From the newest snapshot up to that entry, or from an empty ledger."""
        snapshot = next((one for one in self.snapshots if one.index <= start_max), None)
        if self.whole is not None and snapshot != next(iter(self.snapshots), None):
            return self.whole()._recipe(index, start_max)
        found = self.reach(snapshot)
        if found.index < index:
            raise Rejected(
                f"the ledger after entry {index:,} cannot be rebuilt: entry {found.index + 1:,} is in no backup. The "
                f"last entry before it that can be restored is {found.index:,}"
            )
        older = None if snapshot is None else partial(self._recipe, index, snapshot.index - 1)
        return replace(found, index=index, older=older)


def active_history(histories: Sequence[BackupHistory]) -> BackupHistory:
    """Of the foundings of one cluster, the one that has the live ledger, or had it last. If all were taken over, the
    last of them: its heir is backed up elsewhere.

    Raises Rejected if two have run side by side, and neither has taken over from the other.
    """
    opened = [one for one in histories if not (one.states and one.states[-1].is_unopened)] or histories
    here = {one.bootstrap_id for one in opened}
    ends = [one for one in opened if not one.successor or one.successor not in here] or opened
    last = max(ends, key=lambda one: one.last_ns)
    began_ns = (last if last.whole is None or len(ends) == 1 else last.whole()).first_ns
    if rivals := [one for one in ends if one is not last and one.last_ns > began_ns]:
        raise Rejected(
            f"two clusters named {last.cluster_id} have backed up here at the same time, with the bootstrap ids "
            f"{rivals[0].bootstrap_id:x} and {last.bootstrap_id:x}. One may be a test. Compare them with `raftpay backup "
            "list`, and choose one with --founding"
        )
    return last
