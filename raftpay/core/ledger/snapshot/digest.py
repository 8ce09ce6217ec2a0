"""Computes the state digest, a hash of everything in the ledger that could differ between two nodes.

Immutable data is hashed in blocks, each chained to the hash of the previous block. Accounts form blocks of a fixed
size, and rows and refused ids use the blocks that window.py closes. So the digest depends neither on when it is
requested nor on which blocks are still in memory, and a command pays only for hashing what it added. Mutable state
(balances, frozen and closed flags, limits and the statuses of holds) is hashed in full on request.

Since command version 4, the statuses of holds are left out, because old ones leave memory. They can be derived from the
rows, and so can an account's current metadata, and the reasons and times of its freezes.

Nodes compare their state continuously, and cannot hash a million balances each time. They use `sample`, which covers
everything hashed so far and a rotating part of the mutable state.

A *row* is a transfer, the expiry of a hold, or a note of another event (row.py). To *fold* a block is to add it to a
running hash: the new hash is that of the old hash followed by the block's bytes.
"""

from array import array
from hashlib import blake2b, sha256
from typing import Final

from msgspec import Struct, msgpack

from raftpay.core.ledger.row import COLUMNS, FIRST_VERSION, TEXT, Column, RowBlock, joined_texts
from raftpay.core.ledger.slices import Slices
from raftpay.core.ledger.tables.account_columns import pack_numbers, texts_between
from raftpay.core.ledger.tables.ledger_tables import LedgerTables
from raftpay.support.native.cells import TextColumn

# Accounts are added to the running hash in groups of this size.
ACCOUNTS_FOLDED: Final = 4096
DIGEST_BYTES: Final = 32
# The full digest yields after hashing this many bytes, which takes about a millisecond.
_HASHED_BYTES: Final = 1 << 20
# The full digest reads one column of this many accounts at a time. A value has at most 8 bytes.
_HASHED_ACCOUNTS: Final = _HASHED_BYTES // 8
# These indexes into `Accounts.mutable_columns` give the order of hashing: the guards, the limits, and the four
# balances.
_HASHED_COLUMNS: Final = (5, 4, 0, 1, 2, 3)
# One partial digest (`sample`) covers this many accounts and this many holds, which takes about a millisecond.
_SAMPLED_ACCOUNTS: Final = 16_384
_SAMPLED_HOLDS: Final = 262_144
# Hashing a closed block is normally deferred. A block with more metadata than this is hashed at once, so that the
# command that filled it bears the cost.
_DEFERRED_METADATA_BYTES_MAX: Final = 1 << 20
# The columns of rows are hashed in this order: by the version that added them, and within a version text columns first.
_DIGESTED: Final = sorted((c for c in COLUMNS if c.is_digested), key=lambda c: (c.since, c.type != TEXT))


def packed_texts(texts: TextColumn) -> bytes:
    """Encode texts for hashing: their lengths, then their characters. Different lists never give the same bytes."""
    return b"".join((pack_numbers(array("i", [len(texts)])), pack_numbers(texts.lengths()), texts.utf8_view()))


class HasherState(Struct, frozen=True, array_like=True):
    """The running hashes of the state digest, which a snapshot stores so that hashing can continue after a restart."""

    # The running hash of the oldest accounts. `folded` says how many accounts it covers.
    accounts: bytes = bytes(DIGEST_BYTES)
    folded: int = 0
    # The running hash of all full blocks of rows, which excludes the block that is being filled.
    history: bytes = bytes(DIGEST_BYTES)


class StateHasher:
    """Maintains the running hashes of the ledger, starting from `state`, and computes digests from them."""

    def __init__(self, tables: LedgerTables, state: HasherState) -> None:
        self._tables = tables
        self._accounts = state.accounts
        self._folded = state.folded
        self._history = state.history
        # The newest closed block, while `_history` does not cover it. Its hashing is put off so that replies need not
        # wait for it: the leader calls `history` once they have left. That is safe, as a closed block never changes.
        self.deferred: RowBlock | None = None

    @property
    def state(self) -> HasherState:
        return HasherState(self._accounts, self._folded, self.history())

    def fold_accounts(self) -> None:
        """Add every full block of new accounts to the running hash. Call only between commands, after any rollback."""
        while len(self._tables.accounts) - self._folded >= ACCOUNTS_FOLDED:
            end = self._folded + ACCOUNTS_FOLDED
            self._accounts = _folded(self._accounts, self._pack_accounts(self._folded, end))
            self._folded = end

    def fold_block(self, block: RowBlock) -> None:
        """Add a block of rows that has just been closed to the running hash.

        Since command version 4, the hashing is usually deferred until the next call of `history`.
        """
        history = self.history()
        if self._tables.v4_start is None:
            self._history = _folded(history, _pack_block(block))
            return
        self.deferred = block
        if block.metadata_bytes > _DEFERRED_METADATA_BYTES_MAX:
            self.history()

    def history(self) -> bytes:
        """Return the running hash of all closed blocks, after hashing the deferred block if there is one."""
        if self.deferred is not None:
            # Since command version 4 the hash is SHA-256, which processor instructions make twice as fast as BLAKE2.
            digest = sha256(self._history)
            digest.update(_pack_block(self.deferred))
            self._history = digest.digest()
            self.deferred = None
        return self._history

    def sample(self, turn: int) -> int:
        """Return a positive 63-bit digest of the running hashes and of one part of the mutable state.

        `turn` selects the part, in rotation. A ledger of at most _SAMPLED_ACCOUNTS accounts has all its balances in
        every part. Nodes compare these digests, so changing what they cover needs a new version of the peer protocol.
        """
        accounts = self._tables.accounts
        statuses = self._statuses
        digest = blake2b(self.history() + self._accounts + self._packed_access_and_settings(), digest_size=8)
        part = _slice_of_turn(turn, len(accounts), _SAMPLED_ACCOUNTS)
        for column in (accounts.guards, accounts.limits, *accounts.balance_columns()):
            digest.update(pack_numbers(column[part]))
        digest.update(pack_numbers(statuses[_slice_of_turn(turn, len(statuses), _SAMPLED_HOLDS)]))
        return int.from_bytes(digest.digest(), "little") >> 1 or 1

    @property
    def turns(self) -> int:
        """Return how many consecutive calls of the rotating digest `sample` cover the whole mutable state."""
        accounts = len(self._tables.accounts)
        holds = len(self._statuses)
        return max(1, -(-accounts // _SAMPLED_ACCOUNTS), -(-holds // _SAMPLED_HOLDS))

    def hexdigest(self) -> Slices[str]:
        """Compute the digest of the whole state. Commands that are applied after the first yield do not change it."""
        self.fold_accounts()
        accounts = self._tables.accounts
        transfers = self._tables.transfers
        # Capture everything before the first yield, because commands may be applied at each yield.
        copies = [
            self._accounts + self.history() + self._packed_access_and_settings(),
            pack_numbers(array("Q", (len(accounts), len(transfers), transfers.failed_count))),
            self._pack_accounts(self._folded, len(accounts)),
            _pack_block(transfers.open),
        ]
        view = accounts.view()
        statuses = pack_numbers(self._statuses)
        state = blake2b(digest_size=DIGEST_BYTES)
        for copy in copies:
            yield from _hash_in_slices(state, copy)
        for index in _HASHED_COLUMNS:
            for first in range(0, len(view), _HASHED_ACCOUNTS):
                if len(view) > _HASHED_ACCOUNTS:
                    yield
                state.update(pack_numbers(view.column(index, range(first, min(first + _HASHED_ACCOUNTS, len(view))))))
        yield from _hash_in_slices(state, statuses)
        return state.hexdigest()

    @property
    def _statuses(self) -> array[int]:
        """Return the numbers that represent the holds in the digest.

        Before command version 4, these are the statuses of all holds. Since then, they are the position where version 4
        began and the number of open holds.
        """
        v4_start = self._tables.v4_start
        holds = self._tables.holds
        return holds.statuses if v4_start is None else array("q", (*v4_start, holds.open_count))

    def _packed_access_and_settings(self) -> bytes:
        """Encode the access list and the settings for hashing.

        If they are empty they add no bytes, because the stored digests of ledgers without them must stay valid.
        """
        access = self._tables.access
        return (msgpack.encode([*access.values()]) if access else b"") + self._tables.settings.digest

    def _pack_accounts(self, first: int, last: int) -> bytes:
        """Encode for hashing the values with which the accounts [first, last) were opened."""
        accounts = self._tables.accounts
        version_4_columns = list[bytes]()
        references, metadata = accounts.details.between(first, last)
        # The columns that command version 4 added count only if the range has an account that was opened since then.
        if self._tables.v4_start is not None and last > self._tables.v4_start.account:
            texts = texts_between(accounts.callers, first, last), metadata
            version_4_columns = [*map(packed_texts, texts), pack_numbers(accounts.first_rows[first:last])]
        return b"".join(
            (
                packed_texts(texts_between(accounts.ids, first, last)),
                packed_texts(texts_between(accounts.currencies, first, last)),
                packed_texts(references),
                pack_numbers(accounts.codes[first:last]),
                pack_numbers(accounts.flags[first:last]),
                pack_numbers(accounts.created_at[first:last]),
                pack_numbers(accounts.first_limits_of(first, last)),
                *version_4_columns,
            )
        )


def _hash_in_slices(state: blake2b, data: bytes) -> Slices[None]:
    for first in range(0, len(data), _HASHED_BYTES):
        if first:
            yield
        state.update(memoryview(data)[first : first + _HASHED_BYTES])


def _slice_of_turn(turn: int, count: int, size: int) -> slice:
    """Return the slice of `size` values, out of `count`, that is hashed in this turn. The slices rotate."""
    first = turn % max(1, -(-count // size)) * size
    return slice(first, first + size)


def _folded(state: bytes, block: bytes) -> bytes:
    digest = blake2b(state, digest_size=DIGEST_BYTES)
    digest.update(block)
    return digest.digest()


def _packed_links(block: RowBlock) -> bytes:
    """Encode the `links` column for hashing. Use 32 bits per link if all fit, so that old digests do not change."""
    links = pack_numbers(block.links)
    # A link is a row's number, a hold's number, or -1 for none. The block ends at these two numbers of rows and holds,
    # so no link in it is larger.
    is_narrow = max(block.end, block.first_hold_number + len(block.hold_rows)) <= 2**31
    if not is_narrow:
        return links
    # Keep the low 32 bits of each link. Usually all links are -1, so the first half of the bytes is the same result.
    return links[: len(links) // 2] if links == b"\xff" * len(links) else memoryview(links).cast("I")[::2].tobytes()


def _packed_column(block: RowBlock, column: Column) -> bytes:
    """Encode one column of a block for hashing. Text columns newer than the first version are run-length encoded."""
    cells = getattr(block, column.plural)
    if column.type == TEXT and column.since > FIRST_VERSION:
        counts, texts = cells.runs(0, len(cells))
        return packed_texts(texts) + pack_numbers(counts)
    if column.type == TEXT:
        return packed_texts(cells)
    if cells is block.links:
        return _packed_links(block)
    return pack_numbers(cells)


def _pack_block(block: RowBlock) -> bytes:
    """Encode the block's rows and failed ids as the bytes that the digest hashes."""
    version = block.version
    ids, references, *others = (_packed_column(block, column) for column in _DIGESTED if column.since <= version)
    # Refusals from before command version 4 have no recorded result, and add no bytes.
    refusals = msgpack.encode(block.refusals) if any(refusal.result for refusal in block.refusals) else b""
    # The order of the parts is fixed, because nodes of different releases compare their digests.
    return b"".join((ids, references, packed_texts(joined_texts([block.failed])), *others, refusals))
