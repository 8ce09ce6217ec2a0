"""An index that finds accounts by their reference or by a key-value pair of their metadata, in 8 bytes for each key.

The index is not part of the replicated state. A node builds it at the first search and extends it at later ones, so a
ledger that nobody searches pays nothing for it.

A *key* is a reference, or a pair as JSON text, such as `"tier":"gold"`. An *entry* is a 64-bit number, with the CRC-32
of a key in its high half and an account's number (`row`) in its low half. The accounts are divided by number into
*runs*, and each run has a sorted array of their entries. A search (account_listing.py) reads all runs. It gets
*candidates*, which the caller must compare with the query, because two keys can have the same CRC, and because an entry
stays when the account's metadata changes.

A run is built in a thread. Each job takes only a few milliseconds, because payments use the same thread to read from
disk. Keys that arrive later go into a second, small array. Once that array has grown too long, the run is built again.
"""

import re
from array import array
from bisect import bisect_left
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import partial
from heapq import merge
from itertools import groupby
from typing import Final
from zlib import crc32

from raftpay.core.ledger.row import joined_texts
from raftpay.core.ledger.slices import LongWork, Slices, as_disk_job
from raftpay.core.ledger.tables.account_details import Details
from raftpay.core.ledger.tables.accounts import Accounts
from raftpay.model.fields import encode_metadata

# The number of accounts in a run. A run is short, because sorting it holds the GIL.
RUN_ACCOUNTS: int = 8192
# One job in the thread reads this many accounts.
JOB_ACCOUNTS: int = 1024
# A search adds up to this many new accounts directly, on the event loop. If there are more, it builds their runs anew.
NEW_ACCOUNTS_MAX: int = 256
# The index stays in memory, so its growth must stop well before the node's memory ends.
_BUILDING: Final = LongWork("index of accounts", step_bytes=64 << 20)
# This matches one "key":"value" pair in the JSON text of metadata.
_PAIR: Final = re.compile(rb'"(?:[^"\\]|\\.)*":"(?:[^"\\]|\\.)*"')
_ROW_BITS: Final = 32


def hashes_of(reference: str | None, pairs: Mapping[str, str] | None) -> list[int]:
    """Return the hash of each key that an account with this reference and these pairs has."""
    # [1:-1] removes the braces of the JSON object.
    texts = [encode_metadata({key: value})[1:-1] for key, value in (pairs or {}).items()]
    return [crc32(text.encode()) for text in (reference, *texts) if text]


def entries_of(first: int, references: list[str], metadata: list[str]) -> array[int]:
    """Return the unsorted entries for consecutive accounts from number `first` on."""
    keys = [(row, text.encode()) for row, text in enumerate(references, first) if text]
    keys += [(row, pair) for row, text in enumerate(metadata, first) for pair in _PAIR.findall(text.encode())]
    return array("Q", [crc32(key) << _ROW_BITS | row for row, key in keys])


def _sorted(pieces: Iterable[array[int]]) -> array[int]:
    return array("Q", sorted(array("Q", b"".join(pieces))))


class _Run:
    """The entries of the accounts in one range of numbers."""

    __slots__ = ("added", "built")

    def __init__(self) -> None:
        # `built` has the sorted entries that a build has found, or is None until a build has finished. `added` has the
        # sorted entries that have arrived since this object was made. Any build begins later than that, so the two
        # arrays together miss no key.
        self.built: array[int] | None = None
        self.added: array[int] = array("Q")

    def spans(self, hashed: int, first: int) -> list[tuple[array[int], int, int]]:
        """Find the entries with this hash, from the account number `first` on.

        Returns (array, start index, end index) for `built`, and then the same for `added`.
        """
        assert self.built is not None
        least = hashed << _ROW_BITS | first
        end = hashed + 1 << _ROW_BITS
        return [
            (entries, bisect_left(entries, least), bisect_left(entries, end)) for entries in (self.built, self.added)
        ]


class _Runs:
    """Holds the runs, and listens for changes of metadata.

    `Accounts` refers to this listener, so it is separate from AccountIndex to avoid a cycle of references.
    """

    def __init__(self) -> None:
        self.runs: list[_Run] = []
        # The runs cover this many accounts.
        self.count = 0

    def extend_to(self, count: int, *, are_built: bool) -> None:
        """Add empty runs until they cover `count` accounts. With `are_built`, the caller adds their entries itself."""
        while len(self.runs) * RUN_ACCOUNTS < count:
            run = _Run()
            if are_built:
                run.built = array("Q")
            self.runs.append(run)
        self.count = count

    def add(self, entries: Iterable[int]) -> None:
        """Insert each entry into its run, unless the run has it already."""
        for entry in entries:
            number = entry % (1 << _ROW_BITS) // RUN_ACCOUNTS
            run = self.runs[number]
            if len(run.added) > RUN_ACCOUNTS // 4:
                # Discard the run. The next search builds it again from the accounts, which includes this entry.
                self.runs[number] = _Run()
            elif not any(_has(entries_array, entry) for entries_array in (run.built or (), run.added)):
                run.added.insert(bisect_left(run.added, entry), entry)

    def note_metadata(self, row: int, metadata: str) -> None:
        if row < self.count:
            self.add(entries_of(row, [""], [metadata]))


def _has(entries: Sequence[int], entry: int) -> bool:
    place = bisect_left(entries, entry)
    return place < len(entries) and entries[place] == entry


class AccountIndex:
    """Maps the hashes of references and metadata pairs to the numbers of the accounts that may have them."""

    def __init__(self, accounts: Accounts) -> None:
        self._accounts = accounts
        self._index = _Runs()
        accounts.on_metadata.append(self._index.note_metadata)

    @property
    def size_bytes(self) -> int:
        return 8 * sum(len(run.built or ()) + len(run.added) for run in self._index.runs)

    def update(self) -> Slices[None]:
        """Bring the index up to date. `candidates` may then be used until the calling generator yields again.

        If many accounts are opened meanwhile, they are left out, so that a bulk import cannot hold up a search forever.
        """
        accounts = self._accounts
        index = self._index
        needed_count = len(accounts)
        # The details of new accounts that had to be read from a file, by account number.
        known: dict[int, Details] = {}
        # Accounts may be opened at each yield, so every round looks again at what is new.
        while True:
            new = range(index.count, len(accounts))
            if len(new) <= NEW_ACCOUNTS_MAX:
                unread = [row for row in new if accounts.details.is_in_file(row) and row not in known]
                if unread:
                    known.update(zip(unread, (yield from accounts.details.read(unread)), strict=True))
                    continue
                if new:
                    self._add_at_once(new, known)
            elif new.start < needed_count:
                # Too many are new to add them here. Drop the run that has only a part of its accounts, and build anew.
                del index.runs[new.start // RUN_ACCOUNTS :]
                index.extend_to(new.stop, are_built=False)
            if all(run.built is not None for run in index.runs):
                return
            # This lets later queries of the connection pass, and makes searches that need a build run one at a time.
            yield _BUILDING
            for number in range(len(index.runs)):
                yield from self._build(number)

    def _add_at_once(self, new: range, known: Mapping[int, Details]) -> None:
        """Add a few new accounts to the index. `known` has the details of those whose details are in a file."""
        self._index.extend_to(new.stop, are_built=True)
        details = [known.get(row) or self._accounts.details.of(row) for row in new]
        references, metadata = zip(*details, strict=True)
        self._index.add(self._entries_with(new.start, joined_texts([references]), joined_texts([metadata])))

    def _build(self, number: int) -> Slices[None]:
        """Build the run with this number in a thread, unless it is built already."""
        run = self._index.runs[number]
        first = number * RUN_ACCOUNTS
        if run.built is None:
            last = min(first + RUN_ACCOUNTS, self._index.count)
            pieces = list["array[int]"]()
            for start in range(first, last, JOB_ACCOUNTS):
                pieces.append((yield from as_disk_job(partial(self._entries, start, min(start + JOB_ACCOUNTS, last)))))
            built = yield from as_disk_job(partial(_sorted, pieces))
            # If another search has built the run meanwhile, keep its result. `add` may have skipped entries because
            # that result has them.
            run.built = built if run.built is None else run.built

    def _entries(self, first: int, last: int) -> array[int]:
        """Return the entries for the accounts [first, last) as they are now. Any thread may call this."""
        return self._entries_with(first, *self._accounts.details.between(first, last))

    def _entries_with(self, first: int, references: list[str], metadata: list[str]) -> array[int]:
        """Return the entries for the accounts from number `first` on that were opened with these details."""
        if changed := dict(self._accounts.changed_metadata.items(first, first + len(metadata))):
            metadata = [changed.get(row, text) for row, text in enumerate(metadata, first)]
        return entries_of(first, references, metadata)

    def candidates(self, hashes: Sequence[int], first: int) -> Iterator[int]:
        """Yield, in ascending order from `first` on, the numbers of the accounts that may have all these keys."""
        for run in self._index.runs[first // RUN_ACCOUNTS :]:
            # A match has all the keys, so it is enough to read the entries of the key that is rarest in this run.
            built, added = min(
                (run.spans(hashed, first) for hashed in hashes),
                key=lambda spans: sum(end - start for _, start, end in spans),
            )
            # Each span is (array, start, end). `groupby` below removes duplicate entries.
            if built[1] < built[2] or added[1] < added[2]:
                ordered = merge(
                    *(map(entries.__getitem__, range(start, end)) for entries, start, end in (built, added))
                )
                yield from (entry % (1 << _ROW_BITS) for entry, _ in groupby(ordered))
