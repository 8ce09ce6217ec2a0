"""Configures disk scrubbing for a simulated run, and checks what the scrubber finds and repairs.

The *scrubber* is a node's background task that rereads all of its files, and repairs those that are damaged. node.py
gives each simulated node a `WatchedScrubbing` in its place.

These rules must hold:
1. The scrubber reports only real damage, even if files are compacted, truncated or replaced while it reads them.
2. A rewritten entry equals the original byte for byte, and does not count as synced before it is on disk.
   `WatchedJournal` checks this at each such write.
3. A repaired journal file has its original header and entries. Any other repaired file of the history or its indexes
   is as it was before the fault.
4. Once the faults are over, a running node repairs all damage in time, except what only its next snapshot replaces.
5. A node stops itself for damage only if its disk really is damaged. node.py checks this.

A fully repaired disk counts as intact again. All durability checks then apply to it, and a fault may damage another.
"""

import random
from collections.abc import Callable
from typing import Final

from raftpay.config import ScrubConfig
from raftpay.core.history.chain import LOOKUP_SUFFIX
from raftpay.core.replica.scrub_items import ScrubItem, ScrubParts
from raftpay.core.replica.scrubber import Scrubber
from raftpay.core.storage.journal_file import journal_file_number
from raftpay.core.storage.journal_format import FILE_HEADER_BYTES, RECORD_HEADER_BYTES, decode_file_header
from raftpay.core.storage.journal_scrub import ExpectedJournalFile
from raftpay.core.storage.overlay import SpillDisk
from raftpay.core.storage.snapshots import FOLDER, is_segment_file
from raftpay.core.storage.table_files import is_table_file
from raftpay.errors import StorageError
from raftpay_lab.sim.checks.invariants import RaftInvariants
from raftpay_lab.sim.trace import ViolationError
from raftpay_lab.sim.world.disk import SimDisk
from raftpay_lab.sim.world.instrumented_parts import WatchedJournal
from raftpay_lab.sim.world.plain_store import have_same_rows

# Disks are scrubbed in this fraction of runs. In the others, damage is found only when a node reads it or restarts.
SCRUBBED: Final = 0.5
NEVER: Final = ScrubConfig(rate_bytes_max=0)
# Only this many bytes at the start of a journal file's header carry data.
HEADER_BYTES: Final = 48
# A lookup file begins with the magic number of one of its two layouts.
_LOOKUP_MAGICS: Final = {b"raftpayL", b"raftpayR"}
_MAGIC_BYTES: Final = 8


def draw_scrub_config(seed: int) -> ScrubConfig:
    """Draw a run's scrub settings from a separate random stream, so that the seed's other draws stay the same."""
    rng = random.Random(f"scrub {seed}")
    if rng.random() >= SCRUBBED:
        return NEVER
    return ScrubConfig(
        interval_s=rng.choice([0.5, 1.0, 2.5]), rate_bytes_max=rng.choice([128 << 10, 512 << 10, 4 << 20])
    )


class WatchedScrubbing(Scrubber):
    """A scrubber that checks its own findings and repairs. It calls `on_whole` after a pass that leaves no damage."""

    def __init__(
        self,
        config: ScrubConfig,
        parts: ScrubParts,
        clock_ns: Callable[[], int],
        *,
        name: str,
        invariants: RaftInvariants,
        on_whole: Callable[[], None],
    ) -> None:
        assert isinstance(parts.journal, WatchedJournal)
        super().__init__(config, parts, clock_ns)
        self._name = name
        self._journal = parts.journal
        self._invariants = invariants
        self._on_whole = on_whole
        # For each file found damaged, the number of disk faults up to then, and the file's undamaged content.
        self._found: dict[str, tuple[int, bytes | None]] = {}
        # The disk's fault count (`strikes`) when the scrubber started on a file, and whether that file was damaged.
        self._state_before_read = (0, False)
        # A SpillDisk keeps derived files in memory while the disk is full. `_note_found` allows for their loss.
        self._sim_disk.has_spilled |= isinstance(self._disk, SpillDisk)

    @property
    def _sim_disk(self) -> SimDisk:
        disk = self._disk.disk if isinstance(self._disk, SpillDisk) else self._disk
        assert isinstance(disk, SimDisk)
        return disk

    async def _pass(self) -> None:
        await super()._pass()
        self._invariants.counts.scrubs += 1
        if not self._sim_disk.damaged():
            self._on_whole()

    async def _check(self, item: ScrubItem) -> None:
        self._state_before_read = self._sim_disk.strikes, self._sim_disk.is_damaged(item.name)
        await super()._check(item)

    def _note_found(self, name: str) -> None:
        super()._note_found(name)
        self._invariants.counts.scrub_found += 1
        self._invariants.trace.note("scrub found", self._name, name)
        disk = self._sim_disk
        # A lookup file that was kept in memory while the disk was full is really missing after a crash.
        is_lost = disk.has_spilled and name.endswith(LOOKUP_SUFFIX) and not disk.exists(name)
        # A crash may come after a peer's copy with other bytes is in place, and before its digest is recorded. The
        # scrubber then reports the file again, and finishes the repair.
        is_half_repaired = is_segment_file(name) and name in disk.in_repair
        # The file was intact when the scrubber started on it, and no fault has struck the disk since.
        if self._state_before_read == (disk.strikes, False) and not (is_lost or is_half_repaired):
            raise self._violated("scrubbing reports only damage", f"calls {name} damaged, and it is not")
        disk.in_repair.add(name)
        self._found[name] = disk.strikes, disk.undamaged_bytes(name)

    def _note_repaired(self, name: str) -> None:
        super()._note_repaired(name)
        self._invariants.counts.scrub_repaired += 1
        self._invariants.trace.note("scrub repaired", self._name, name)
        strikes, original = self._found.pop(name)
        disk = self._sim_disk
        disk.in_repair.discard(name)
        # Skip the check if the file has been deleted since, or if a new fault may have damaged it again.
        if not disk.exists(name) or disk.strikes > strikes:
            return
        if is_table_file(name) and name not in self.table_files:
            return  # A new snapshot has made it obsolete, and it is about to be removed.
        number = journal_file_number(name.rpartition("/")[2])
        if number is not None:
            self._check_journal_file(name, number)
        # Files in the snapshots' FOLDER are not compared, because a damaged snapshot is replaced by taking a new one.
        # Nor is a file whose correct content the disk does not know, as after a power cut during its repair.
        elif not name.startswith(FOLDER) and original is not None and disk.undamaged_bytes(name) is not None:
            self._check_same(name, original)

    def unrepaired(self) -> list[str]:
        """Return the damaged files that a scrub pass should have found and repaired.

        Snapshots, and the table files that they rewrite from memory, are left out, because a damaged one can be
        replaced only after another entry is applied. So are journal files that the next snapshot will make obsolete.
        The table files `in_use` do count: the ledger reads those from the disk, so they are repaired from a peer.
        """
        archive = self._parts.archive
        damaged = self._sim_disk.damaged()
        names = {*(file.name for file in archive.files), *archive.derived, *self._parts.snapshots.store.tables.in_use}
        files = [
            journal_file
            for number in self._journal.file_numbers
            if (journal_file := self._journal.expected_file(number))
        ]
        # The scrubber's own `_unrepaired` has the damaged files that it has found, and whose repair is pending.
        return sorted(damaged & names) + [
            journal_file.name
            for journal_file in files
            if journal_file.name in damaged - self._unrepaired.keys() and self._is_damaged(journal_file)
        ]

    def _is_damaged(self, journal_file: ExpectedJournalFile) -> bool:
        """Return whether a journal file's header or entries are damaged. The padding between them is ignored."""
        disk = self._sim_disk
        entries = self._invariants.entries
        first = journal_file.header.first_index
        places = [(0, HEADER_BYTES)]
        for index, (offset, term) in enumerate(zip(journal_file.offsets, journal_file.terms, strict=True), first):
            places.append((offset, offset + RECORD_HEADER_BYTES + len(entries[index, term][0])))
        return any(disk.is_damaged_within(journal_file.name, *place) for place in places)

    def _check_journal_file(self, name: str, number: int) -> None:
        """Check that the synced part of a repaired journal file equals what was originally appended."""
        journal_file = self._journal.expected_file(number)
        if journal_file is None:
            return
        if self._is_damaged(journal_file):
            raise self._violated("repairs are right", f"reports {name} as repaired: not all of it is")
        file = self._sim_disk.open(name)
        try:
            header = decode_file_header(file.pread(FILE_HEADER_BYTES, 0), name, journal_file.header.cluster)
        except StorageError as error:
            raise self._violated("repairs are right", f"reports {name} as repaired: {error}") from error
        if header != journal_file.header:
            raise self._violated("repairs are right", f"gives {name} the header {header}")
        for index in range(journal_file.header.first_index, journal_file.header.first_index + len(journal_file.terms)):
            payload = self._invariants.entries[index, self._journal.term_at(index)][0]
            if self._journal.payload_on_disk(index, len(payload)) != payload:
                raise self._violated("repairs are right", f"reports entry {index} as repaired, and it differs")

    def _check_same(self, name: str, original: bytes) -> None:
        """Check that a repaired file has its original content, or an equivalent encoding of it."""
        file = self._sim_disk.open(name)
        repaired = file.pread(file.size(), 0)
        if is_segment_file(name) and have_same_rows(repaired, original):
            return
        # A lookup file may be rebuilt in its other layout. A node writes the row-major one only while it knows that the
        # cluster has been upgraded, which it may have to learn again after a restart.
        if repaired != original and {original[:_MAGIC_BYTES], repaired[:_MAGIC_BYTES]} != _LOOKUP_MAGICS:
            raise self._violated("repairs are right", f"reports {name} as repaired, and it differs from before")

    def _violated(self, promise: str, what: str) -> ViolationError:
        return self._invariants.trace.violated(promise, f"{self._name} {what}")
