"""Fills the gaps of a damaged journal from one peer, a range of entries at a time.

Say the journal has entry 10 of term 2 and entry 20 of term 4, and has lost those between. A peer's entry 15 of term 3
need not be the lost one. It is if the peer also has entry 20 of term 4, because their logs then agree up to there (Raft
paper 5.3). Such a *witness* is asked for before and after the range, since a new leader may change the peer's log
meanwhile. storage/journal_salvage.py chooses the witnesses.
"""

import logging
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from itertools import takewhile
from typing import Protocol

from raftpay.log import log_line
from raftpay.raft.io.file_transfer import FOLLOWING_COUNT_MAX
from raftpay.storage.journal import Entry
from raftpay.storage.journal_salvage import EntryId, Gap, SalvagedJournal

logger = logging.getLogger("raftpay.node")


class PeerLogs(Protocol):
    """The part of `FilePeer` that reads the peers' logs."""

    async def read_entries(self, peer: str, first: EntryId, count: int) -> list[bytes]: ...

    async def list_snapshots(self, peer: str) -> list[EntryId]: ...


@dataclass(frozen=True, slots=True, kw_only=True)
class EntryFetcher:
    """Fetches what `journal` lacks after the snapshot `base`, up to the first entry that `peer` does not have."""

    journal: SalvagedJournal
    base: EntryId
    current_term: int
    peers: PeerLogs
    peer: str
    is_stopping: Callable[[], bool]

    async def fill_gaps(self) -> None:
        last_synced = self.journal.last_synced
        if 0 < last_synced.term < self.current_term:
            # The current term may have had no leader, and then no entry of it can be a witness.
            gaps = self.journal.gaps(self.base, last_synced.term)
            await self._fill(takewhile(lambda gap: gap.index + gap.following_count <= last_synced.log_index, gaps))
        await self._fill(self.journal.gaps(self.base, self.current_term))
        # The snapshot covers the lost entries before it, but only their sizes show where the journal ends.
        if self.journal.last_surviving < self.base and self.journal.first_gap(self.base, self.current_term):
            await self._fill(self.journal.gaps(self.journal.last_surviving, self.current_term))

    async def _fill(self, gaps: Iterable[Gap]) -> None:
        for gap in gaps:
            witnesses = list(gap.witnesses)
            if witnesses:
                witnesses[-1] = await self._skip_older_terms(witnesses[-1], gap.terms.start)
            if not await self._peer_has(witnesses):
                return
            entries = await self._read_range(gap)
            if not entries or not await self._peer_has(witnesses):
                return
            for entry in entries:
                if not self.journal.fill(entry.index, entry.term, entry.payload):
                    return

    async def _read_range(self, gap: Gap) -> list[Entry]:
        entries = list[Entry]()
        wanted_count = 1 + gap.following_count
        term = gap.terms.start
        while len(entries) < wanted_count and term in gap.terms and not self.is_stopping():
            first = gap.index + len(entries)
            payloads = await self.peers.read_entries(self.peer, EntryId(first, term), wanted_count - len(entries))
            if not payloads:
                term += 1
                continue
            percent_before = 100 * len(entries) // wanted_count
            entries += (Entry(index, term, payload) for index, payload in enumerate(payloads, first))
            # An older peer sends one entry at a time, so a line is logged only for each percent.
            if 100 * len(entries) // wanted_count > percent_before:
                log_line(
                    logger, logging.INFO, "fetching lost entries", peer=self.peer, have=len(entries), of=wanted_count
                )
        return entries

    async def _skip_older_terms(self, witness: EntryId, term: int) -> EntryId:
        """Move a witness past the peer's older entries. A later entry of its term shows the same leader's log."""
        index = witness.log_index
        while term < witness.term and not self.is_stopping():
            if payloads := await self.peers.read_entries(self.peer, EntryId(index, term), FOLLOWING_COUNT_MAX):
                index += len(payloads)
            else:
                term += 1
        return EntryId(index, witness.term)

    async def _peer_has(self, witnesses: list[EntryId]) -> bool:
        """Return whether the peer's log has these entries. For the base before a gap, the same snapshot will do."""
        for witness in witnesses:
            if await self.peers.read_entries(self.peer, witness, 1):
                continue
            is_base_before_gap = witness == self.base and witness != witnesses[-1]
            if not is_base_before_gap or witness not in await self.peers.list_snapshots(self.peer):
                return False
        return True
