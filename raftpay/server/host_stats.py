"""What Linux tells about this process and its machine, for the sampler. Each answer is None where it does not."""

import hashlib
import os
import resource
from contextlib import suppress
from pathlib import Path
from typing import Final

_CGROUPS: Final = Path("/sys/fs/cgroup")
# By version of cgroups: the files with the limits and the use, and the lines of memory.stat with the page cache and
# with its part in tmpfs, which the kernel cannot drop. Beyond memory.high a process is throttled to a crawl.
_MEMORY_V2: Final = (("memory.max", "memory.high"), "memory.current", (b"file", b"shmem"))
_MEMORY_V1: Final = (("memory.limit_in_bytes",), "memory.usage_in_bytes", (b"total_cache", b"total_shmem"))
_NO_LIMIT: Final = 1 << 60


def machine_id() -> str:
    """Equal for all processes on one kernel, also in containers; "" if unknown."""
    boot = _read("/proc/sys/kernel/random/boot_id")
    return hashlib.sha256(boot).hexdigest()[:12] if boot else ""


def cpu_wait_s(thread_id: int) -> float | None:
    """For how long this thread has been ready to run without getting a core."""
    words = _read(f"/proc/self/task/{thread_id}/schedstat").split()
    return int(words[1]) / 1e9 if len(words) > 1 else None


def cpu_pressure_s() -> float | None:
    """For how long some process of the machine has waited for a core."""
    total = _read("/proc/pressure/cpu").partition(b"total=")[2].split()
    return int(total[0]) / 1e6 if total else None


def memory_bytes() -> int | None:
    words = _read("/proc/self/statm").split()
    return int(words[1]) * os.sysconf("SC_PAGE_SIZE") if words else None


def memory_free_bytes() -> int | None:
    """What the process can still get: from the machine, and under the limits of its cgroup and those above it."""
    available_kb = _number_after(b"MemAvailable:", _read("/proc/meminfo"))
    if available_kb is None:
        return None
    free = available_kb * 1024
    if (data_max := resource.getrlimit(resource.RLIMIT_DATA)[0]) != resource.RLIM_INFINITY:
        free = min(free, data_max - 1024 * (_number_after(b"VmData:", _read("/proc/self/status")) or 0))
    for line in os.fsdecode(_read("/proc/self/cgroup")).splitlines():
        _, controllers, group = line.split(":", 2)
        if controllers not in ("", "memory"):
            continue
        limit_names, used_name, cache_names = _MEMORY_V1 if controllers else _MEMORY_V2
        own = Path(group.lstrip("/"))
        for folder in (_CGROUPS / controllers / part for part in (own, *own.parents)):
            limits = [int(text) for name in limit_names if (text := _read(folder / name).strip()).isdigit()]
            if (limit := min(limits, default=_NO_LIMIT)) < _NO_LIMIT:
                stat = _read(folder / "memory.stat")
                cache, kept = (_number_after(name, stat) or 0 for name in cache_names)
                free = min(free, limit - int(_read(folder / used_name) or 0) + cache - kept)
    return max(0, free)


def _number_after(name: bytes, text: bytes) -> int | None:
    words = text.split()
    return int(words[words.index(name) + 1]) if name in words else None


def _read(path: str | Path) -> bytes:
    with suppress(OSError):
        descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
        try:
            return os.read(descriptor, 8192)
        finally:
            os.close(descriptor)
    return b""
