"""Counts what happened in one run, or in many. Shown by `raftpay sim`.

What happened in a run: a hash of everything, and the last events in full, to show if something is wrong.
"""

import hashlib
import struct
from collections import deque
from collections.abc import Callable, Iterator
from typing import Self

import msgspec

from raftpay.raft.messages import AppendEntries, decode


class RunCounts(msgspec.Struct):
    """Counts of one run, or sums over many.

    answered: requests. commands: committed entries. cuts: truncations of conflicting log tails. starts: of processes;
        restarts: starts after each node's first. refusals: nodes that refused to start because their disk is damaged.
    snapshots_made, snapshots_installed: written and verified; fetched from a leader and restored. restored: states
        restored from either. resets: logs restarted after a fetched snapshot. compactions: removals of the start of a
        log.
    scrubs: passes over all of a node's files. scrub_found, scrub_repaired: damaged files that they found and repaired.
        healed: how often a disk was free of damage again. wrong_books: nodes that stopped because of wrong books.
    asides: how often a sick leader stepped aside. replacements: how often a leader gave a spare a dead voter's place.
    """

    answered: int = 0
    commands: int = 0
    elections: int = 0
    cuts: int = 0
    starts: int = 0
    restarts: int = 0
    refusals: int = 0
    snapshots_made: int = 0
    snapshots_installed: int = 0
    restored: int = 0
    resets: int = 0
    compactions: int = 0
    scrubs: int = 0
    scrub_found: int = 0
    scrub_repaired: int = 0
    healed: int = 0
    wrong_books: int = 0
    asides: int = 0
    replacements: int = 0

    def add(self, other: Self) -> None:
        for name in self.__struct_fields__:
            setattr(self, name, getattr(self, name) + getattr(other, name))


EVENTS_KEPT = 400
# Hashing many small pieces one by one costs more.
HASHED_AT_ONCE = 256
_DOUBLE = struct.Struct("<d").pack


class ViolationError(BaseException):
    """A promise was broken. name: which one. Not an Exception, so that no code under test catches it."""

    def __init__(self, name: str, what: str) -> None:
        super().__init__(f"{name}: {what}")
        self.name, self.what = name, what


class SimTrace:
    """now_s: returns simulated seconds. on_line: called with every line as it happens, if all are wanted."""

    def __init__(self, now_s: Callable[[], float], on_line: Callable[[str], None] | None = None) -> None:
        self.now_s, self._on_line = now_s, on_line
        self._hash = hashlib.blake2b(digest_size=16)
        self._unhashed: list[bytes] = []
        self._events: deque[tuple[float, str, str, bytes | None]] = deque(maxlen=EVENTS_KEPT)
        # The first one; kept here because a task of the node may end with it and tell nobody.
        self.violation: ViolationError | None = None

    def violated(self, name: str, what: str) -> ViolationError:
        """Record a broken promise; the caller raises the returned error."""
        error = ViolationError(name, what)
        if self.violation is None:
            self.violation = error
        return error

    def note(self, kind: str, *details: object) -> None:
        text = f"{kind} {' '.join(map(str, details))}"
        self._add(text, "", None)

    def message(self, sender: str, receiver: str, payload: bytes) -> None:
        self._add(sender, receiver, payload)

    def _add(self, text: str, receiver: str, payload: bytes | None) -> None:
        now_s = self.now_s()
        event = (now_s, text, receiver, payload)
        self._events.append(event)
        self._unhashed += (_DOUBLE(now_s), f"{text}>{receiver} ".encode(), payload or b"")
        if len(self._unhashed) >= HASHED_AT_ONCE:
            self._hash_all()
        if self._on_line is not None:
            self._on_line(_line(event))

    def _hash_all(self) -> None:
        self._hash.update(b"".join(self._unhashed))
        self._unhashed.clear()

    def digest(self) -> str:
        """Equal for runs in which the same things happened at the same times."""
        self._hash_all()
        return self._hash.hexdigest()

    def last_lines(self, count: int) -> Iterator[str]:
        for event in list(self._events)[-count:]:
            yield _line(event)


def _line(event: tuple[float, str, str, bytes | None]) -> str:
    now_s, text, receiver, payload = event
    if payload is None:
        return f"{now_s:10.6f}  {text}"
    message = decode(payload)
    if isinstance(message, AppendEntries):
        entries = " ".join(f"{entry.index}@{entry.term}" for entry in message.entries)
        said = (
            f"AppendEntries(term={message.term}, commit={message.commit_index}, prev={message.prev_index}"
            f"@{message.prev_term}, [{entries}])"
        )
    else:
        said = str(message)
    return f"{now_s:10.6f}  {text} -> {receiver}  {said}"
