"""Lists the ways in which one data directory can be damaged. It knows no file by name, so a new kind enters by itself.

A directory is a dict from file names to contents. Names that differ only in their numbers and digests are one kind. The
targets are the oldest and the newest written file of each kind, each folder, and the whole directory.
"""

import re
from collections.abc import Iterator
from dataclasses import dataclass
from enum import Enum

Files = dict[str, bytes]

PAGE_BYTES = 4096
WHOLE_DIRECTORY = ""


class Damage(Enum):
    NONE = "intact"
    MISSING = "missing"
    EMPTY = "empty"
    CUT = "cut"
    FIRST_PAGE = "first page zeroed"
    LAST_PAGE = "last page zeroed"
    OLDER = "older version"


@dataclass(frozen=True)
class Fault:
    # A file's name, a folder's name with its slash, or WHOLE_DIRECTORY.
    target: str
    damage: Damage

    def __str__(self):
        return f"{self.target or 'the directory'}: {self.damage.value}"

    def covers(self, name):
        return name.startswith(self.target) if is_folder(self.target) else name == self.target

    def strike(self, files: Files, older: Files) -> Files:
        """Return the directory after this fault. A fault of a folder strikes every file in it."""
        spared = {name: data for name, data in files.items() if not self.covers(name)}
        if self.damage is Damage.MISSING:
            return spared
        if self.damage is Damage.OLDER:
            return spared | {name: data for name, data in older.items() if self.covers(name)}
        return spared | {name: damaged(data, self.damage) for name, data in files.items() if self.covers(name)}


NO_FAULT = Fault(WHOLE_DIRECTORY, Damage.NONE)
ROLLBACK = Fault(WHOLE_DIRECTORY, Damage.OLDER)
WIPE = Fault(WHOLE_DIRECTORY, Damage.MISSING)


def is_folder(target):
    return target == WHOLE_DIRECTORY or target.endswith("/")


def kind_of(name):
    return re.sub(r"\b[0-9a-f]{8,}\b|[0-9]+", "N", name)


def damaged(data, damage):
    """Aim at the written part of the file, because a preallocated one ends in zeros."""
    last_written = max(0, len(data.rstrip(b"\0")) - 1)
    match damage:
        case Damage.EMPTY:
            return b""
        case Damage.CUT:
            return data[: last_written * 3 // 4]
        case Damage.FIRST_PAGE | Damage.LAST_PAGE:
            start = 0 if damage is Damage.FIRST_PAGE else last_written - last_written % PAGE_BYTES
            page = data[start : start + PAGE_BYTES]
            return data[:start] + bytes(len(page)) + data[start + PAGE_BYTES :]
    return data


def targets_in(files: Files) -> list[str]:
    kinds = {}
    for name in sorted(files):
        is_blank = not files[name].strip(b"\0")
        kinds.setdefault((kind_of(name), is_blank), []).append(name)
    chosen = {name for names in kinds.values() for name in (names[0], names[-1])}
    folders = {name.rpartition("/")[0] + "/" for name in files if "/" in name}
    return sorted({WHOLE_DIRECTORY, *folders, *chosen})


def faults_of(files: Files, older: Files) -> Iterator[Fault]:
    """Yield NO_FAULT, and every damage to every target. Of faults that leave the same bytes, only the first counts."""
    seen = set()
    for target in targets_in(files):
        for damage in Damage:
            fault = Fault(target, damage)
            result = frozenset(fault.strike(files, older).items())
            if result not in seen:
                seen.add(result)
                yield fault
