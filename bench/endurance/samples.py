"""Records what each process uses, and judges whether that levels off."""

import os
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from statistics import median
from typing import Final

from msgspec import Struct

from bench.usage import memory_of, status_of
from raftpay_lab.drills.verification import DrillFinding

GROWTH_MAX: Final = 1.1
SPREAD_MAX: Final = 1.3
# A tenth of a process's threads or files may be less than one.
_COUNT_SLACK: Final = 4
_RESET_PEAK: Final = "5"


class Sample(Struct, frozen=True):
    time_s: float
    # The peak since the last sample, less the mapped libraries, which the kernel shares and drops as it likes.
    memory_mb: int
    files: int
    # The open files of sealed history and its index. They grow with it, up to a limit.
    history_files: int
    threads: int
    disk_mb: int


Samples = Mapping[str, Sequence[Sample]]


def try_sample(time_s: float, pid: int, folder: Path) -> Sample | None:
    """Return None if the process has just ended."""
    memory_mb = memory_of(pid) - memory_of(pid, "RssFile")
    try:
        Path(f"/proc/{pid}/clear_refs").write_text(_RESET_PEAK)
        files = [Path(os.path.realpath(link)) for link in Path(f"/proc/{pid}/fd").iterdir()]
    except FileNotFoundError, ProcessLookupError:
        return None
    disk_bytes = 0
    for parent, _, names in os.walk(folder):
        for name in names:
            with suppress(FileNotFoundError):
                disk_bytes += Path(parent, name).stat().st_size
    history_files = sum(file.parent.name in ("archive", "index") for file in files)
    return Sample(time_s, memory_mb, len(files), history_files, status_of(pid, "Threads"), round(disk_bytes / 1e6))


def judge(samples: Samples, nodes: Iterable[str], seconds: float, *, wiped: str = "") -> list[DrillFinding]:
    """Compare the last third of a run with its middle third, and the nodes with each other.

    Callers pile up during an election. So files and threads are judged by their median, which a leak raises too.

    The peak of the `wiped` node varies by over a tenth with the snapshot that has refilled it, and a third has only two
    refills. So its last third is compared with both earlier ones.
    """

    def levels_off(what: str, measure: Callable[[list[Sample]], float], slack: int = 0) -> DrillFinding:
        is_good = True
        texts = []
        for name, own in samples.items():
            since_s = 0 if name == wiped else seconds / 3
            earlier = measure([one for one in own if since_s <= one.time_s < 2 * seconds / 3])
            last = measure([one for one in own if 2 * seconds / 3 <= one.time_s])
            has_grown = last > max(GROWTH_MAX * earlier, earlier + slack)
            is_good &= not has_grown
            texts.append(f"{name} {earlier:g} to {last:g}{' (too much)' if has_grown else ''}")
        return DrillFinding(f"{what} by at most a tenth in the last third", is_good, ", ".join(texts))

    peaks = [max(one.memory_mb for one in samples[name]) for name in nodes]
    spread = max(peaks) / min(peaks)
    return [
        levels_off("peak memory in MB grows", lambda some: max(one.memory_mb for one in some)),
        levels_off("open files grow", lambda some: median(one.files - one.history_files for one in some), _COUNT_SLACK),
        levels_off("threads grow", lambda some: median(one.threads for one in some), _COUNT_SLACK),
        DrillFinding(
            f"no node needs over {SPREAD_MAX} times the memory of another",
            spread <= SPREAD_MAX,
            f"{min(peaks)} to {max(peaks)} MB, {spread:.2f} times",
        ),
    ]
