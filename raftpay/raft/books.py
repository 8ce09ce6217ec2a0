"""Checks that all members keep the same books. Owned by notes.py.

Each node takes a sample of its books after the same entries (machine.py) and reports the latest with its heartbeat
replies. From these the leader learns what a majority has, and tells everybody; a node with different books stops. Here
digests are just numbers.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Any, Final

from raftpay.errors import DivergedLedgerError
from raftpay.raft.determinism import now

_KEPT: Final = 64
# Followers apply an entry a moment after the leader, and report it with the next heartbeat.
_DOUBT_S: Final = 1.0

IsMajority = Callable[[Iterable[str]], bool]


@dataclass(slots=True)
class DigestDispute:
    """Members differ, and no majority agrees. left: how many later samples must agree, so that everything is
    compared. replaced: those of them that have lost their disks since.
    """

    index: int
    names: list[str]
    since_s: float
    left: int
    replaced: set[str] = field(default_factory=set)


class DivergenceDetector:
    """What one node knows of the samples, by index of their entry; the newest _KEPT. name: this node."""

    def __init__(self, name: str, is_majority: IsMajority) -> None:
        self._name, self._is_majority = name, is_majority
        # This node's samples, those of a majority, and, on a leader, what each member reported.
        self._own: dict[int, int] = {}
        self._right: dict[int, int] = {}
        self._told: dict[int, dict[str, int]] = {}
        # How many samples it takes to cover everything once.
        self._turns = 1
        self._doubt: DigestDispute | None = None
        self._is_leader_in_doubt = False

    def record_sample(self, index: int, digest: int, turns: int = 1) -> None:
        """This node has applied that entry. The sample is compared with the next heartbeat sent or received."""
        self._turns = turns
        _keep(self._own, index, digest)

    def to_followers(self) -> tuple[int, int, bool]:
        """For heartbeats: the newest entry on which a majority agrees, its digest, and whether there is a doubt."""
        return *next(reversed(self._right.items()), (0, 0)), self._doubt is not None

    def from_leader(self, index: int, digest: int, is_in_doubt: bool) -> None:
        """Raises DivergedLedgerError if a majority has other books than this node."""
        self._doubt, self._is_leader_in_doubt = None, is_in_doubt
        self._told.clear()
        if index:
            _keep(self._right, index, digest)
        self._check()

    def to_leader(self) -> tuple[int, int]:
        """For heartbeat replies: this node's newest sample."""
        return next(reversed(self._own.items()), (0, 0))

    def from_follower(self, peer: str, index: int, digest: int) -> None:
        """Raises DivergedLedgerError if a majority has other books than this node."""
        self._is_leader_in_doubt = False
        if index in self._own and index not in self._right:
            told = self._told.setdefault(index, {})
            told[peer] = digest
            self._decide(index, told | {self._name: self._own[index]})
            _forget(self._told)
        self._check()

    def note_replaced(self, peer: str) -> None:
        """The peer has come back with another disk, and so without the books that it reported."""
        if self._doubt is not None:
            self._doubt.replaced.add(peer)

    def _decide(self, index: int, digests: dict[str, int]) -> None:
        doubt = self._doubt
        for digest in set(digests.values()):
            if self._is_majority([name for name, other in digests.items() if other == digest]):
                _keep(self._right, index, digest)
                del self._told[index]
                if doubt is not None and index >= doubt.index:
                    doubt.left -= 1
                    self._doubt = doubt if doubt.left > 0 and index != doubt.index else None
                return
        if len(set(digests.values())) > 1 and (doubt is None or index > doubt.index):
            since_s = now() if doubt is None else doubt.since_s
            self._doubt = DigestDispute(index, sorted(digests), since_s, self._turns)

    def _check(self) -> None:
        for index, digest in self._right.items():
            if self._own.get(index, digest) != digest:
                raise DivergedLedgerError(
                    f"the ledger of {self._name} has diverged from the majority after entry {index}, so the node "
                    f"stops. Test its memory and disk, then run `raftpay node rebuild --name {self._name}`"
                )

    @property
    def may_have_diverged(self) -> bool:
        """Whether members differ and this node may be the wrong one: then it must not write its state into a
        snapshot.
        """
        return self._doubt is not None or self._is_leader_in_doubt

    @property
    def has_last_disputed_copy(self) -> bool:
        """Whether of all the books that differed, only this leader's still exist."""
        return self._doubt is not None and set(self._doubt.names) <= {self._name, *self._doubt.replaced}

    @property
    def doubt(self) -> str:
        """Why this leader must not answer, "" if it may: members differ, and nobody can tell who is right."""
        doubt = self._doubt
        if doubt is None or now() - doubt.since_s <= _DOUBT_S:
            return ""
        differing = ", ".join(doubt.names)
        return (
            f"the ledgers of {differing} differ after entry {doubt.index}, and no majority agrees: start the members "
            f"that are down. If you cannot, restart {differing} to reload their ledgers from disk, except a node that "
            "has logged a corrupt snapshot or log"
        )


def _keep(samples: dict[int, int], index: int, digest: int) -> None:
    samples[index] = digest
    _forget(samples)


def _forget(by_index: dict[int, Any]) -> None:  # Any: values of any kind
    while len(by_index) > _KEPT:
        del by_index[next(iter(by_index))]
