"""Epochs: an epoch of the books begins when the cluster is founded, and again with each recovery that may lack some of
them.

The record is part of the replicated state, beside the ledger: the ledger and its digest are the same for a restored
cluster as for the one that was backed up. It says whether the books are open. Closed books answer queries, but no
command changes them, and no time passes in them: so no hold expires before somebody has looked.
"""

from itertools import pairwise
from typing import Final

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from raftpay.errors import CorruptionError
from raftpay.ledger import Loss
from raftpay.ledger.change_feed import LedgerPosition, Lineages
from raftpay.raft.log import REGULAR

# In place of a command's version. Releases that know no epochs stop at such an entry rather than skip it.
_EPOCH_CHANGE: Final = b"\xf0"
_FOLLOWED: Final = b"\xf1"
# Of the index after it.
_INDEX_BYTES: Final = 8


class Epoch(Struct, frozen=True, array_like=True):
    """number: grows by one with each recovery. is_open: whether commands are carried out.

    lineage: the founding since which nothing was lost; 0 if nothing ever was. What clients know of another lineage may
        not be in these books.
    origin: the epoch from which the books come, which was that of founding origin_id; None if they began empty.
    index, time: how far they come from there: the last log entry, and the time after which payments may be missing.
    heir: the founding that goes on with these books, which are closed for good then; 0 for none.
    is_copy: a test copy, which never touches a backup target. Releases that do not know the field ignore it.
    fork: up to here the events are those of the origin. None if that is not known, and in a copy: then the origin's
        cursors are not valid here. Since command version 5.
    """

    number: int = 1
    is_open: bool = True
    lineage: int = 0
    origin: "Epoch | None" = None
    index: int = 0
    time: int = 0
    origin_id: int = 0
    successor: int = 0
    is_copy: bool = False
    fork: LedgerPosition | None = None

    def restored(
        self,
        bootstrap_id: int,
        *,
        lineage: int,
        index: int,
        time: int,
        is_copy: bool = False,
        fork: LedgerPosition | None = None,
    ) -> "Epoch":
        """The epoch of books that are restored from this one, which was that of the founding. lineage: theirs.

        What comes from a copy is a copy.
        """
        return Epoch(
            self.number + 1,
            is_open=False,
            lineage=lineage,
            origin=self,
            index=index,
            time=time,
            origin_id=bootstrap_id,
            is_copy=is_copy or self.is_copy,
            fork=None if is_copy or self.is_copy else fork,
        )

    @property
    def line(self) -> "list[Epoch]":
        """This epoch and all that it comes from, the oldest first."""
        return [self] if self.origin is None else [*self.origin.line, self]

    def lineages(self, bootstrap_id: int, first_row: int = 0) -> Lineages:
        """Those whose cursors are valid here. bootstrap_id: this cluster's. first_row: the ledger's."""
        line = self.line
        # Lineage 0 is that of every new ledger, and would not tell them apart.
        known = Lineages(f"{line[0].lineage or (line[1].origin_id if line[1:] else bootstrap_id):x}")
        for before, epoch in pairwise(line):
            name, fork = f"{epoch.lineage:x}", epoch.fork
            if epoch.lineage == before.lineage:
                continue
            if fork is None:
                known = Lineages(name)
            else:
                loss = Loss(known.cursor_at(fork), sum(fork) - first_row, epoch.time, name)
                known = Lineages(known.first, (*known.losses, loss))
        return known

    def is_same(self, other: "Epoch") -> bool:
        """Equal but for the forks, which a node of an older release drops."""
        own, theirs = ([replace(one, origin=None, fork=None) for one in epoch.line] for epoch in (self, other))
        return own == theirs

    def lost_since(self, lineage: int) -> int | None:
        """Payments after that time, which books of that other lineage had, may be missing. None if these books do not
        come from those.
        """
        epoch, times = self, list[int]()
        while epoch.lineage != lineage:
            if epoch.origin is None:
                return None
            times.append(epoch.time)
            epoch = epoch.origin
        return min(times)


class EpochChange(Struct, frozen=True, array_like=True):
    """A log entry that changes the epoch. It has no effect unless the epoch is still `before`.

    command: carried out with it.
    """

    before: Epoch
    after: Epoch
    command: bytes


_decoder: Final = msgspec.msgpack.Decoder(EpochChange)


def encode_epoch_change(turn: EpochChange) -> bytes:
    return _EPOCH_CHANGE + msgspec.msgpack.encode(turn)


def encode_followed(index: int, payload: bytes) -> bytes:
    """An entry of the log that closed books follow."""
    return _FOLLOWED + index.to_bytes(_INDEX_BYTES) + payload


def is_known(payload: bytes, version: int) -> bool:
    """Whether nodes that know commands up to this version can apply one of another cluster."""
    return payload[0] <= version or payload[:1] in (_EPOCH_CHANGE, _FOLLOWED)


def command_in(payload: bytes) -> bytes:
    """The command of a log entry, whether or not it has an effect; empty for none. Raises like msgspec."""
    if payload[:1] == _FOLLOWED:
        followed = payload[1 + _INDEX_BYTES :]
        return command_in(followed[1:]) if followed[:1] == REGULAR else b""
    return _decoder.decode(payload[1:]).command if payload[:1] == _EPOCH_CHANGE else payload


def advance(epoch: Epoch, payload: bytes) -> tuple[Epoch, bytes | None]:
    """The epoch after a log entry, and the command that the entry carries out, if any. Raises CorruptionError."""
    if payload[:1] == _FOLLOWED:
        end = 1 + _INDEX_BYTES
        return _follow(epoch, int.from_bytes(payload[1:end]), payload[end:])
    if payload[:1] != _EPOCH_CHANGE:
        return epoch, payload if epoch.is_open else None
    try:
        turn = _decoder.decode(memoryview(payload)[1:])
    except (ValueError, RecursionError) as error:  # ValueError: msgspec's errors and UnicodeDecodeError
        raise CorruptionError(
            f"a log entry that changes the epoch cannot be decoded ({error}); the node stops rather than skip it. "
            "Rebuild it from a healthy node"
        ) from error
    return (turn.after, turn.command) if turn.before.is_same(epoch) else (epoch, None)


def _follow(epoch: Epoch, index: int, payload: bytes) -> tuple[Epoch, bytes | None]:
    """The entry does here what it did in the log that it comes from."""
    if epoch.is_open or epoch.successor or epoch.origin is None or index != epoch.index + 1:
        return epoch, None
    origin, command = advance(epoch.origin, payload[1:]) if payload[:1] == REGULAR else (epoch.origin, None)
    return replace(epoch, origin=origin, index=index), command
