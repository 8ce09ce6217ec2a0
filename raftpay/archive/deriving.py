"""Derives from sealed segments what makes them quick to search: their lookup files and the runs of the index.

`Archive` does that while a node runs. `derive_all` does it for a whole history on all processors, before an archive is
opened: a restore would otherwise spend most of its time on it.
"""

import os
import signal
import threading
from concurrent.futures import ProcessPoolExecutor
from contextlib import closing, suppress
from functools import cache, partial
from multiprocessing import get_context, parent_process
from pathlib import Path
from typing import Final

from raftpay.archive.ahead import derive
from raftpay.archive.archive import Archive
from raftpay.archive.chain import DERIVED_FOLDER, Manifest
from raftpay.archive.keys import Hasher
from raftpay.archive.parquet import ColumnStore
from raftpay.archive.shelf import Shelf
from raftpay.errors import DiskFullError
from raftpay.storage.disk import RealDisk
from raftpay.storage.files import finish

# Fewer are derived sooner than processes have started.
_SEGMENTS_MIN: Final = 6


def derive_all(root: Path, cluster_id: str) -> None:
    """Write the derived files of all segments in a data directory that has none yet.

    Raises CorruptionError if a segment differs from what was sealed.
    """
    disk = RealDisk(root)
    manifests = Shelf(disk, _store()).manifests(cluster_id)
    if len(manifests) < _SEGMENTS_MIN:
        return
    disk.make_folder(DERIVED_FOLDER)
    seed = disk.random_u32() << 32 | disk.random_u32()
    # Forking would copy the locks of other threads.
    with ProcessPoolExecutor(mp_context=get_context("spawn"), initializer=_follow_parent) as processes:
        for _ in processes.map(partial(_derive_one, root, seed), manifests):
            continue
    with closing(Archive.open(disk, cluster_id, _store())) as archive, suppress(DiskFullError):
        while archive.index.has_work:
            finish(archive.index.work())


def _follow_parent() -> None:
    """Ctrl-C is for the process that waits for this one. If that is killed, nobody would tell this one to end."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)

    def end_with_it() -> None:
        parent = parent_process()
        assert parent is not None
        parent.join()
        os._exit(1)

    threading.Thread(target=end_with_it, daemon=True).start()


@cache
def _store() -> ColumnStore:
    """One for each process: it takes a while to open."""
    return ColumnStore()


def _derive_one(root: Path, seed: int, manifest: Manifest) -> None:
    disk = RealDisk(root)
    derive(disk, Shelf(disk, _store()), Hasher(seed), manifest)
