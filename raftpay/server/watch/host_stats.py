"""Reads CPU and memory statistics of this process and its machine from Linux's /proc and cgroup files.

Each measurement is None if the system does not provide it.
"""

import ctypes
import hashlib
import os
import resource
import tempfile
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

# With this value in /proc/sys/vm/overcommit_memory, the kernel refuses allocations beyond its CommitLimit.
_STRICT_OVERCOMMIT: Final = b"2"
_CGROUPS: Final = Path("/sys/fs/cgroup")
# Where each cgroup version reports memory: (the files with limits, the file with the usage, two keys of memory.stat).
# The keys are the page cache and its tmpfs part, which the kernel cannot free. memory.high counts as a limit, because
# the kernel slows a process severely beyond it.
_MEMORY_V2: Final = (("memory.max", "memory.high"), "memory.current", (b"file", b"shmem"))
_MEMORY_V1: Final = (("memory.limit_in_bytes",), "memory.usage_in_bytes", (b"total_cache", b"total_shmem"))
# A limit of this size or more means none. Version 1 reports "unlimited" as a huge number.
_NO_LIMIT: Final = 1 << 60


def machine_id() -> str:
    """Return an id shared by all processes on the same kernel, even in containers, or "" if it is unknown."""
    boot = _read("/proc/sys/kernel/random/boot_id")
    return hashlib.sha256(boot).hexdigest()[:12] if boot else ""


def cpu_wait_s(thread_id: int) -> float | None:
    """Return the total time that this thread has been runnable but waiting for a CPU core."""
    words = _read(f"/proc/self/task/{thread_id}/schedstat").split()
    return int(words[1]) / 1e9 if len(words) > 1 else None


def cpu_pressure_s() -> float | None:
    """Return the total time during which at least one process on the machine was waiting for a CPU core."""
    total = _read("/proc/pressure/cpu").partition(b"total=")[2].split()
    return int(total[0]) / 1e6 if total else None


def memory_bytes() -> int | None:
    """Return this process's resident memory."""
    words = _read("/proc/self/statm").split()
    return int(words[1]) * os.sysconf("SC_PAGE_SIZE") if words else None


def memory_free_bytes() -> int | None:
    """Return how much more memory this process can get, given free memory, overcommit, its rlimits and its cgroups."""
    machine = _read("/proc/meminfo")
    available_kb = _number_after(b"MemAvailable:", machine)
    if available_kb is None:
        return None
    free = min([available_kb * 1024, *_left_of_process_limits(machine), *_left_of_cgroup_limits()])
    return max(0, free)


def release_unused_memory() -> None:
    """Give the kernel the memory that glibc's malloc has kept for reuse. Other C libraries keep little."""
    with suppress(OSError, AttributeError):
        ctypes.CDLL(None).malloc_trim(0)


def _left_of_process_limits(meminfo: bytes) -> Iterator[int]:
    """Yield the bytes that are left under strict overcommit, if that is on, and under each rlimit that is set."""
    if _read("/proc/sys/vm/overcommit_memory").strip() == _STRICT_OVERCOMMIT:
        limit_kb = _number_after(b"CommitLimit:", meminfo) or 0
        committed_kb = _number_after(b"Committed_AS:", meminfo) or 0
        yield 1024 * (limit_kb - committed_kb)
    for kind, usage_name in ((resource.RLIMIT_DATA, b"VmData:"), (resource.RLIMIT_AS, b"VmSize:")):
        limit = resource.getrlimit(kind)[0]
        if limit != resource.RLIM_INFINITY:
            used_kb = _number_after(usage_name, _read("/proc/self/status")) or 0
            yield limit - 1024 * used_kb


def _left_of_cgroup_limits() -> Iterator[int]:
    """Yield the bytes that are left in each cgroup with a memory limit, from this process's own up to the root."""
    for line in os.fsdecode(_read("/proc/self/cgroup")).splitlines():
        # A line is ID:CONTROLLERS:PATH. In version 2, CONTROLLERS is empty.
        _, controllers, group = line.split(":", 2)
        if controllers not in ("", "memory"):
            continue
        limit_names, used_name, (cache_name, tmpfs_name) = _MEMORY_V1 if controllers else _MEMORY_V2
        own = Path(group.lstrip("/"))
        for level in (own, *own.parents):
            folder = _CGROUPS / controllers / level
            texts = [_read(folder / name).strip() for name in limit_names]
            limit = min((int(text) for text in texts if text.isdigit()), default=_NO_LIMIT)
            if limit >= _NO_LIMIT:
                continue
            stat = _read(folder / "memory.stat")
            freeable = (_number_after(cache_name, stat) or 0) - (_number_after(tmpfs_name, stat) or 0)
            used = int(_read(folder / used_name) or 0)
            yield limit - used + freeable


def _number_after(name: bytes, text: bytes) -> int | None:
    """Return the number that follows the word `name` in the text, or None if the word is not there."""
    words = text.split()
    return int(words[words.index(name) + 1]) if name in words else None


def _read(path: str | Path) -> bytes:
    """Return the first 8 KiB of a file, or b"" if it cannot be read."""
    with suppress(OSError):
        descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
        try:
            return os.read(descriptor, 8192)
        finally:
            os.close(descriptor)
    return b""


def file_error(folder: Path) -> str:
    """Return why no small file can be made in `folder`, or "". Trying is the only way to see every kind of quota."""
    try:
        with tempfile.TemporaryFile(dir=folder, buffering=0) as file:
            file.write(b"\0")
    except OSError as error:
        with suppress(OSError):
            volume = os.statvfs(folder)
            if volume.f_files and not volume.f_favail:
                return "the volume has no free inodes"
        return (error.strerror or str(error)).lower()
    return ""
