"""Derives from sealed segments what makes them quick to search: their lookup files and the runs of the index.

`Archive` does that while a node runs. `derive_all` does it for a whole history on several threads, before an archive is
opened: a restore would otherwise spend most of its time on it.
"""

from contextlib import closing, suppress
from pathlib import Path
from typing import Final

from raftpay.archive.ahead import BackgroundDeriver
from raftpay.archive.archive import Archive
from raftpay.archive.chain import DERIVED_FOLDER
from raftpay.archive.index.keys import KeyHasher
from raftpay.archive.parquet.parquet import ParquetStore
from raftpay.archive.shelf import ChainReader
from raftpay.errors import DiskFullError
from raftpay.storage.disk import RealDisk
from raftpay.storage.files import run_steps

# Fewer are left to the archive, which derives what is missing when it is opened.
_PARALLEL_SEGMENTS_MIN: Final = 6


def derive_all(root: Path, cluster_id: str) -> None:
    """Write the derived files of all segments in a data directory that has none yet.

    Raises CorruptionError if a segment differs from what was sealed.
    """
    disk, store = RealDisk(root), ParquetStore()
    chain_reader = ChainReader(disk, store)
    manifests = chain_reader.manifests(cluster_id)
    if len(manifests) < _PARALLEL_SEGMENTS_MIN:
        return
    disk.make_folder(DERIVED_FOLDER)
    ahead = BackgroundDeriver(disk, chain_reader)
    try:
        list(ahead.ready(manifests, KeyHasher(disk.random_u32() << 32 | disk.random_u32()), waits=True))
    finally:
        ahead.stop()
    with closing(Archive.open(disk, cluster_id, store)) as archive, suppress(DiskFullError):
        while archive.index.has_work:
            run_steps(archive.index.work())
