"""Rules about messages between nodes over the whole run, whose violation no log would show.

1. A question to the leader has a number that the node has never used before, in any of its lives: the answer to one
   question must not pass for the answer to another (S13).
2. A node does not send another the whole of the same file again and again: it takes a new snapshot in place of a
   damaged one, and a damaged file of history is requested from another peer.

Called by node.py with the messages concerned.
"""

from collections import Counter
from typing import Final

from raftpay.raft.messages import FileChunk, Message, ReadIndex
from raftpay.sim.invariants import CheckedProcess
from raftpay.sim.trace import SimTrace

CHECKED_MESSAGES: Final = (ReadIndex, FileChunk)
# A follower that lost what it had fetched fetches it again; so does one that got it from a leader with a damaged disk,
# until that leader has checked it.
FILE_SENDS_MAX: Final = 8


class MessageChecker:
    """Of one run."""

    def __init__(self, trace: SimTrace) -> None:
        self._trace = trace
        self._asked: set[tuple[str, int]] = set()
        # How often a node has sent another the last piece of a file, per incarnation of its disk.
        self._given: Counter[tuple[str, int, str, str]] = Counter()

    def sending(self, process: CheckedProcess, receiver: str, message: Message) -> None:
        """A message is about to leave a node."""
        match message:
            case ReadIndex():
                self._check_question(process.name, message.number)
            case FileChunk() if message.data and message.offset + len(message.data) == message.total_bytes:
                self._check_given(process, receiver, message.name)
            case _:
                return

    def _check_question(self, name: str, number: int) -> None:
        if (name, number) in self._asked:
            raise self._trace.violated("query numbers are unique", f"{name} uses query number {number} again")
        self._asked.add((name, number))

    def _check_given(self, process: CheckedProcess, receiver: str, file: str) -> None:
        key = (process.name, process.hard_state.incarnation, receiver, file)
        self._given[key] += 1
        if self._given[key] > FILE_SENDS_MAX and not file.startswith("entry/"):
            raise self._trace.violated(
                "damaged files are not sent again and again",
                f"{process.name} sends {receiver} {file} for the {self._given[key]}th time",
            )
