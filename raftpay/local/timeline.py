"""Merges what the nodes of a local cluster have logged about Raft, and what a tester did to them, into one timeline.

The timeline is read from the files in the cluster's directory. So it costs the nodes nothing, includes nodes that have
been killed, and outlasts the cluster. raft/events.py writes the nodes' lines, and `record_action` the tester's.
"""

import contextlib
import datetime
import os
import re
import time
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final

import msgspec
from msgspec import Struct

from raftpay.local.files import create_owned

ACTIONS_NAME: Final = "actions.jsonl"
# One read takes at most this much from the end of each file, which is several thousand lines.
READ_BYTES_MAX: Final = 1024 * 1024
# The `kind` of an event that records what a tester did.
ACTION: Final = "action"
# Events in the same millisecond are sorted by kind in this order, which puts causes before their effects.
_KIND_ORDER: Final = (ACTION, "pre_vote", "campaign", "steps_down", "vote", "elected")
# A Raft event in a text log. The groups are its time, text and kind, and then the four numbers of a `ClusterEvent`.
_EVENT_LINE: Final = re.compile(
    r"(\S+) \w+ raft (.*) event=(\w+) term=(\d+) last_index=(\d+) last_term=(\d+) commit_index=(\d+)"
)
# An error in a text log. The groups are its time, and its text without the traceback.
_ERROR_LINE: Final = re.compile(r"(\S+) (?:ERROR|CRITICAL) \S+ (.*?)(?: traceback=.*)?")
# The time at the start of a line: in a text log, in a JSON log, or in the "--- " line that marks a node's start.
_TIME: Final = re.compile(r'(?:\{"time": "|--- )?(\d{4}-\d\d-\d\d[T ][\d:.]+Z)')


class ClusterEvent(Struct, frozen=True):
    """One line of a local cluster's timeline. The term and the indexes are the node's own, just after the event.

    time_s: seconds since the Unix epoch; in a drill's report, since the first acknowledged payment.
    node: the node that logged it; "" for something that a tester did.
    kind: `action` for something that a tester did, `error`, or one of Raft's events: `pre_vote`, `campaign`, `vote`,
        `refusal`, `elected`, `follows`, `steps_down`, `peer_lost`, `peer_back`, `overwritten`, `catching_up`,
        `snapshot` and `caught_up`.
    text: what happened, in words for people. The wording may change between releases.
    last_index, last_term: the last entry in the node's log, and the term in which a leader wrote it.
    """

    time_s: float
    node: str
    kind: str
    text: str
    term: int | None = None
    last_index: int | None = None
    last_term: int | None = None
    commit_index: int | None = None


# The titles of the cells that `event_cells` returns.
EVENT_HEADS: Final = ("node", "term", "log ends at", "committed", "event")


def event_cells(event: ClusterEvent) -> tuple[str, str, str, str, str]:
    """Return an event as a row of a table, without its time."""
    if event.term is None:
        return event.node, "", "", "", event.text
    end = f"{event.last_index:,} (t{event.last_term})"
    return event.node, str(event.term), end, f"{event.commit_index:,}", event.text


def event_order(event: ClusterEvent) -> tuple[float, int]:
    """Return the key that sorts events by time, with a cause ahead of its effect in the same millisecond."""
    return event.time_s, _KIND_ORDER.index(event.kind) if event.kind in _KIND_ORDER else len(_KIND_ORDER)


def log_path(directory: Path, name: str) -> Path:
    return directory / f"{name}.log"


def record_action(directory: Path, text: str) -> None:
    """Add a tester's action to the timeline. Keep `text` short up to its first colon: charts use that as a label."""
    time_s = time.time_ns() // 1_000_000 / 1000  # Cut to milliseconds, to sort correctly among the nodes' log lines.
    # Ignore a failure to record the action, because the tester may have filled the disk or deleted the directory.
    with contextlib.suppress(OSError), open(directory / ACTIONS_NAME, "ab", opener=create_owned) as file:
        file.write(msgspec.json.encode(ClusterEvent(time_s, "", ACTION, text)) + b"\n")


class _JsonLine(Struct):
    """The fields that the timeline uses from a log line in the JSON format."""

    time: str
    level: str
    message: str
    event: str = ""
    term: int | None = None
    last_index: int | None = None
    last_term: int | None = None
    commit_index: int | None = None


class TimelineReader:
    """Follows the logs of the named nodes, and the tester's actions.

    With `is_raw`, every line of a node's log becomes an event of the kind "line", whose text is the whole line.
    """

    def __init__(self, directory: Path, names: Iterable[str], *, is_raw: bool = False) -> None:
        self._logs = {name: log_path(directory, name) for name in names}
        self._actions = directory / ACTIONS_NAME
        self._is_raw = is_raw
        # For each file, the offset of the first line that has not been read yet.
        self._offsets: dict[Path, int] = {}

    def read(self) -> list[ClusterEvent]:
        """Return the events since the last call, oldest first. The first call returns the most recent ones."""
        events = []
        for line in self._new_lines(self._actions):
            # Skip a line that cannot be decoded. A full disk may have cut it short.
            with contextlib.suppress(msgspec.DecodeError):
                events.append(msgspec.json.decode(line, type=ClusterEvent))
        for name, path in self._logs.items():
            lines = self._new_lines(path)
            if self._is_raw:
                events += _raw_events(name, lines)
            else:
                events += filter(None, (_parse(name, line) for line in lines))
        return sorted(events, key=event_order)

    def _new_lines(self, path: Path) -> list[str]:
        """Return the complete lines that are new since the last call, reading at most the last READ_BYTES_MAX bytes."""
        try:
            with path.open("rb") as file:
                size = file.seek(0, os.SEEK_END)
                offset = self._offsets.get(path, 0)
                # If the file is now shorter than our offset, it was emptied or replaced, so read it from the start.
                offset = offset if offset <= size else 0
                start = file.seek(max(offset, size - READ_BYTES_MAX))
                *lines, unfinished = file.read(size - start).split(b"\n")
        except FileNotFoundError:
            return []
        self._offsets[path] = size - len(unfinished)
        # If we skipped ahead to the last READ_BYTES_MAX bytes, the first line is incomplete, so drop it.
        if start > offset:
            lines = lines[1:]
        return [line.decode(errors="replace") for line in lines]


def _seconds(text: str) -> float:
    return datetime.datetime.fromisoformat(text).timestamp()


def _parse(name: str, line: str) -> ClusterEvent | None:
    """Return the Raft event or error in a line of a node's log, or None for any other line."""
    with contextlib.suppress(ValueError, msgspec.DecodeError):
        if line.startswith("{"):
            record = msgspec.json.decode(line, type=_JsonLine)
            if record.event and record.last_term is not None:
                log_position = record.term, record.last_index, record.last_term, record.commit_index
                return ClusterEvent(_seconds(record.time), name, record.event, record.message, *log_position)
            if record.level in ("ERROR", "CRITICAL"):
                return ClusterEvent(_seconds(record.time), name, "error", record.message)
        elif match := _EVENT_LINE.fullmatch(line):
            return ClusterEvent(_seconds(match[1]), name, match[3], match[2], *map(int, match.groups()[3:]))
        elif match := _ERROR_LINE.fullmatch(line):
            return ClusterEvent(_seconds(match[1]), name, "error", match[2])
    return None


def _raw_events(name: str, lines: list[str]) -> Iterator[ClusterEvent]:
    """Yield an event for each log line. A line with no time, or an earlier time, gets that of the line before it."""
    time_s = 0.0
    for line in lines:
        if match := _TIME.match(line):
            with contextlib.suppress(ValueError):
                time_s = max(time_s, _seconds(match[1]))
        yield ClusterEvent(time_s, name, "line", line)
