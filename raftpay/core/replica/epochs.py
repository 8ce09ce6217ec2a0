"""Ledger epochs, and the log entries that change them. An epoch begins at bootstrap, and again with each recovery.

The epoch is replicated state, but is kept outside the ledger, so that a restored ledger has the same digest as the one
that was backed up. The epoch says whether the ledger is open. A closed ledger answers queries, but ignores commands.
Its time stands still, so no hold expires before an operator has checked and opened a restored ledger.

The state machine passes every log payload to `advance`. The first byte tells three kinds apart:

| payload | effect |
| --- | --- |
| a command | It is carried out if the ledger is open. |
| an `EpochChange` | If the epoch is still its `before`, it replaces the epoch, and its command is carried out. |
| a *followed* entry, which a standby copied from its primary's log | It is carried out although the ledger is closed. |

A standby's `Epoch.origin` is its primary's epoch, and `Epoch.index` is the last entry that it has copied.
"""

from itertools import pairwise
from typing import Final

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from raftpay.core.storage.entry_types import REGULAR
from raftpay.errors import CorruptionError
from raftpay.model import Loss
from raftpay.model.change_feed import LedgerPosition, Lineages

# The first bytes of two special entries: an epoch change, and an entry that a standby copied from its primary. Other
# entries begin with their command version, so a release without epochs sees an unknown version and stops.
_EPOCH_CHANGE: Final = b"\xf0"
_FOLLOWED: Final = b"\xf1"
# An entry that a standby copies from its primary begins with its original log index, in this many bytes.
_INDEX_BYTES: Final = 8
# Every node that can be a peer applies this command version, even if the configuration has a lower one for it. That
# is so for a member that has been down since an earlier release, or whose upgrade was held until its next restart.
VERSION_MIN: Final = 7


class Epoch(Struct, frozen=True, array_like=True):
    """Describes the ledger's current epoch: whether it is open, and from which earlier ledger it was restored."""

    # The number grows by one with each recovery.
    number: int = 1
    # Commands are carried out only while the ledger is open.
    is_open: bool = True
    # An id by which clients notice a loss of data. It starts at 0, and becomes the new cluster's founding id whenever
    # a recovery may have lost payments.
    lineage: int = 0
    # The epoch that this ledger was restored from, or None if the ledger began empty.
    origin: Epoch | None = None
    # The index of the last log entry that was copied from the ledger that this one was restored from.
    index: int = 0
    # The time up to which this ledger was restored. Later payments of the original ledger may be missing.
    time: int = 0
    # The founding id of the cluster that this ledger was restored from.
    origin_id: int = 0
    # The founding id of the cluster that has taken over, or 0. Once it is set, this ledger is closed permanently.
    successor: int = 0
    # True for a test copy, which never touches a backup target. Releases that do not know the field ignore it.
    is_copy: bool = False
    # The position up to which this ledger has the same events as the one it was restored from (since command version
    # 5). It is None if unknown, and in a test copy. Cursors from the original ledger are then not valid here.
    fork: LedgerPosition | None = None
    # True if a data loss at this epoch's start stays open until reconciled or waived (since command version 6).
    tracks_loss: bool = False
    # The founding id of another cluster that had taken over from the origin, and that `raftpay open --replace` then
    # abandoned in favour of this one. It is 0 if there was none.
    bypassed_id: int = 0
    # The option by which the operator chose where the restored ledger ends, such as "--before ID", or "" if everything
    # was restored. It is None if unknown. A release that lacks the field drops it, so the opening copies it into the
    # ledger's settings (losses.py).
    chosen_point: str | None = None

    def restored(
        self,
        founding_id: int,
        *,
        lineage: int,
        index: int,
        time: int,
        is_copy: bool = False,
        fork: LedgerPosition | None = None,
        chosen_point: str | None = None,
    ) -> Epoch:
        """Return the epoch of a new ledger that is restored from this one. The new ledger starts closed.

        `founding_id` identifies the original cluster, and the other arguments become the fields of the same names. A
        ledger that is restored from a test copy is a test copy too.
        """
        is_test_copy = is_copy or self.is_copy
        return Epoch(
            self.number + 1,
            is_open=False,
            lineage=lineage,
            origin=self,
            index=index,
            time=time,
            origin_id=founding_id,
            is_copy=is_test_copy,
            fork=None if is_test_copy else fork,
            chosen_point=chosen_point,
        )

    @property
    def line(self) -> list[Epoch]:
        """Return this epoch and all its ancestors, oldest first."""
        return [self] if self.origin is None else [*self.origin.line, self]

    @property
    def last_live(self) -> Epoch:
        """Return the newest epoch that takes payments or has taken them, unlike a standby or an unopened restore."""
        if self.is_open or self.successor or self.origin is None:
            return self
        return self.origin.last_live

    def ledger_id(self, founding_id: int) -> int:
        """Return the founding id of the cluster in which this ledger began. `founding_id` is that of this cluster.

        A test copy counts as a new ledger. An ancestor whose id was not recorded is passed over.
        """
        line = self.line
        # An epoch's own founding id is recorded only in the next epoch.
        ids = [*(epoch.origin_id for epoch in line[1:]), founding_id]
        return next((id_ for epoch, id_ in zip(line, ids, strict=True) if id_ and epoch.is_copy == self.is_copy), 0)

    def lineages(self, founding_id: int, first_row: int = 0) -> Lineages:
        """Return the lineages whose cursors are still valid in the change feed.

        A *cursor* is a reader's position in the feed of events. Each recovery that may have lost payments begins a
        lineage. If its `fork` is known, it is listed as a loss, and cursors up to the fork stay valid. Otherwise no
        earlier cursor is valid.

        `founding_id` is that of this cluster. `first_row` is the number of the ledger's first row, from which the
        events' sequence numbers count.
        """
        line = self.line
        # Change feed cursors name their lineage. Every new ledger has lineage 0, so use its founding id as the name.
        was_restored = len(line) > 1
        first_founding_id = line[1].origin_id if was_restored else founding_id
        first_lineage = line[0].lineage or first_founding_id
        valid = Lineages(f"{first_lineage:x}")
        for before, epoch in pairwise(line):
            name = f"{epoch.lineage:x}"
            fork = epoch.fork
            if epoch.lineage == before.lineage:
                continue  # This recovery has lost nothing.
            if fork is None:
                valid = Lineages(name)
            else:
                loss = Loss(
                    rewind_to=valid.cursor_at(fork), sequence=fork.order - first_row, time=epoch.time, lineage=name
                )
                valid = Lineages(valid.first, (*valid.losses, loss))
        return valid

    def is_same(self, other: Epoch) -> bool:
        """Return whether two epochs are equal, ignoring the fields that are missing in logs of earlier releases."""
        return _comparable_line(self) == _comparable_line(other)

    def lost_since(self, lineage: int) -> int | None:
        """Return the time after which payments of `lineage` may be lost, or None if no earlier epoch had that lineage.

        `lineage` must differ from this epoch's own.
        """
        epoch = self
        times = list[int]()
        while epoch.lineage != lineage:
            if epoch.origin is None:
                return None
            times.append(epoch.time)
            epoch = epoch.origin
        # A later recovery may have gone back further than an earlier one, so the earliest time counts.
        return min(times)


def _comparable_line(last: Epoch) -> list[Epoch]:
    return [
        replace(epoch, origin=None, fork=None, tracks_loss=False, bypassed_id=0, chosen_point=None)
        for epoch in last.line
    ]


class EpochChange(Struct, frozen=True, array_like=True):
    """A log entry that changes the epoch from `before` to `after`, and also carries out `command`.

    The entry has no effect unless the epoch is still `before`.
    """

    before: Epoch
    after: Epoch
    command: bytes


_decoder: Final = msgspec.msgpack.Decoder(EpochChange)


def encode_epoch_change(change: EpochChange) -> bytes:
    return _EPOCH_CHANGE + msgspec.msgpack.encode(change)


def encode_followed(index: int, payload: bytes) -> bytes:
    """Wrap an entry of the primary's log, so that a standby can apply it to its closed ledger."""
    return _FOLLOWED + index.to_bytes(_INDEX_BYTES) + payload


def is_known(payload: bytes, version: int) -> bool:
    """Return whether nodes with this command version can apply a payload from another cluster's log."""
    return payload[0] <= max(VERSION_MIN, version) or payload[:1] in (_EPOCH_CHANGE, _FOLLOWED)


def command_in(payload: bytes) -> bytes:
    """Return the command inside a log payload, or b"" if it has none. Raises msgspec's errors if it is invalid."""
    if payload[:1] == _FOLLOWED:
        # The copied entry begins with its Raft entry type, and only a REGULAR entry carries a command.
        followed = payload[1 + _INDEX_BYTES :]
        return command_in(followed[1:]) if followed[:1] == REGULAR else b""
    return _decoder.decode(payload[1:]).command if payload[:1] == _EPOCH_CHANGE else payload


def advance(epoch: Epoch, payload: bytes) -> tuple[Epoch, bytes | None]:
    """Return the epoch after a log entry, and the command to carry out for it, if any. Raises CorruptionError."""
    if payload[:1] == _FOLLOWED:
        end = 1 + _INDEX_BYTES
        return _follow(epoch, int.from_bytes(payload[1:end]), payload[end:])
    if payload[:1] != _EPOCH_CHANGE:
        command = payload if epoch.is_open else None
        return epoch, command
    try:
        change = _decoder.decode(memoryview(payload)[1:])
    except (ValueError, RecursionError) as error:
        raise CorruptionError(
            f"a log entry that changes the epoch cannot be decoded ({error}); the node stops rather than skip it. "
            "If the other nodes run, `raftpay node rebuild` moves its data aside, and it is refilled from them"
        ) from error
    if not change.before.is_same(epoch):
        return epoch, None
    return change.after, change.command


def _follow(epoch: Epoch, index: int, payload: bytes) -> tuple[Epoch, bytes | None]:
    """Apply entry `index` of the primary's log to a standby's epoch. Return the new epoch, and any command to run."""
    has_stopped_following = epoch.is_open or epoch.successor
    if has_stopped_following or epoch.origin is None:
        return epoch, None
    if index != epoch.index + 1:
        return epoch, None  # The entry was copied twice, or out of order.
    if payload[:1] != REGULAR:
        return replace(epoch, index=index), None  # Raft's own entries carry no command.
    # Treat the entry as the primary did, in the primary's epoch.
    origin, command = advance(epoch.origin, payload[1:])
    return replace(epoch, origin=origin, index=index), command
