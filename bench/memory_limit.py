"""A limit on the memory of one process, and what the page cache has, for bench.history."""

import mmap
import os
import resource
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from raftpay.storage.syscalls import drop_cached

_ROOT = Path("/sys/fs/cgroup")


def _own_groups() -> Iterator[tuple[Path, str]]:
    """The control groups of this process that may account for memory, and their file for a limit."""
    for line in Path("/proc/self/cgroup").read_text().splitlines():
        _, controllers, path = line.split(":", 2)
        if controllers == "memory":
            yield _ROOT / "memory" / path.lstrip("/"), "memory.limit_in_bytes"
        elif not controllers:
            yield _ROOT / path.lstrip("/"), "memory.max"


@contextmanager
def limited(pid: int, size_bytes: int) -> Iterator[str]:
    """Yields what kind of limit the process has. It must have ended before the block does.

    A new control group below this process's own also limits the page cache. That usually needs root.
    """
    for parent, setting in _own_groups():
        group = parent / f"raftpay-bench-{pid}"
        if not (parent / "cgroup.procs").exists() or not os.access(parent, os.W_OK):
            continue
        group.mkdir()
        try:
            if (group / setting).exists():
                (group / setting).write_text(str(size_bytes))
                (group / "cgroup.procs").write_text(str(pid))
                yield "a control group, page cache included"
                return
        finally:
            group.rmdir()
    resource.prlimit(pid, resource.RLIMIT_DATA, (size_bytes, size_bytes))
    yield "RLIMIT_DATA, which does not count the page cache"


def leave_page_cache(folder: Path) -> None:
    """Makes the kernel read the files from the disk again, and count them for whoever does."""
    for path in folder.rglob("*"):
        if path.is_file():
            with path.open("rb") as file:
                drop_cached(file.fileno(), 0, 0)


@contextmanager
def in_page_cache(folders: Iterable[Path]) -> Iterator[None]:
    """Has the kernel keep these files. They are mapped, because some machines soon drop unmapped pages."""
    with ExitStack() as mapped:
        for path in (path for folder in folders for path in folder.iterdir()):
            with path.open("rb") as file:
                pages = mmap.mmap(file.fileno(), 0, mmap.MAP_SHARED | mmap.MAP_POPULATE, mmap.PROT_READ)
            # A virtual machine may get its memory only when it is first used.
            mapped.enter_context(pages)[:: mmap.PAGESIZE]
        yield
