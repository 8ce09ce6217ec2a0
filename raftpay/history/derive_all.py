"""Builds all derived files of a data directory that has only segments, such as one that a restore has fetched."""

from contextlib import closing, suppress
from pathlib import Path
from typing import Final

from raftpay.errors import DiskFullError
from raftpay.history.archive import Archive
from raftpay.history.chain import DERIVED_FOLDER
from raftpay.history.chain_reader import ChainReader
from raftpay.history.derivation import BackgroundDeriver
from raftpay.history.index.keys import KeyHasher
from raftpay.history.parquet.store import ParquetStore
from raftpay.storage.atomic_files import run_steps
from raftpay.storage.disk import RealDisk

# `derive_all` does nothing for fewer segments than this. `Archive.open` builds their files fast enough on one thread.
_PARALLEL_SEGMENTS_MIN: Final = 6


def derive_all(root: Path, cluster_id: str, *, is_row_major: bool = False) -> None:
    """Build the lookup files and the index for a data directory that has only segments, using several threads.

    `is_row_major` chooses the layout of the lookup files. Raises CorruptionError if a segment differs from what was
    sealed.
    """
    disk = RealDisk(root)
    store = ParquetStore()
    chain_reader = ChainReader(disk, store)
    manifests = chain_reader.manifests(cluster_id)
    if len(manifests) < _PARALLEL_SEGMENTS_MIN:
        return
    disk.make_folder(DERIVED_FOLDER)
    ahead = BackgroundDeriver(disk, chain_reader)
    try:
        hasher = KeyHasher(disk.random_u32() << 32 | disk.random_u32())
        list(ahead.ready(manifests, hasher, waits=True, is_row_major=is_row_major))
    finally:
        ahead.stop()
    with closing(Archive.open(disk, cluster_id, store)) as archive, suppress(DiskFullError):
        while archive.index.has_work:
            run_steps(archive.index.work())
