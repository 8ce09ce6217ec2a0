import gc
import platform
import subprocess
import sys

import pytest

from raftpay.core.history import memory
from raftpay.core.history.chain import lookup_of
from raftpay.core.history.parquet.store import ParquetStore
from raftpay.core.ledger.sealed_history import SegmentRows
from raftpay_lab.sim.world.disk import SimDisk
from tests.core.history.archives import opened, segments
from tests.core.history.histories import run
from tests.docs.manual import ROOT
from tests.server.sealed_history import LedgerFixture

SEAL_BESIDE_FREED_BLOCKS = """
import os
from bench.usage import memory_of
from raftpay.core.history import memory
from raftpay_lab.sim.world.disk import SimDisk
from tests.core.history.archives import sealed, segments

rows = segments(1, 30)
blocks = [b"x" * 100_000 for _ in range(1000)]
kept = blocks[::10]
del blocks
for memory.TEXTS_BYTES_MAX in (memory.TEXTS_BYTES_MAX, 0):
    sealed(SimDisk(), rows)
    print(memory_of(os.getpid(), "RssAnon"))
"""


@pytest.mark.parametrize(("texts_bytes_max", "trims"), [(memory.TEXTS_BYTES_MAX, []), (-1, [1])])
def test_memory_is_returned_once_a_large_segment_is_sealed(monkeypatch, texts_bytes_max, trims):
    node = LedgerFixture()
    sealed_at_trim = []
    monkeypatch.setattr("raftpay.core.replica.sealer.TEXTS_BYTES_MAX", texts_bytes_max)
    monkeypatch.setattr(memory, "_malloc_trim", lambda _: sealed_at_trim.append(node.archive.segments))
    node.pay(25)

    assert node.archive.segments == 1
    assert sealed_at_trim == trims


def test_the_rows_of_a_large_segment_are_freed_before_memory_is_returned(monkeypatch):
    def rows_in_memory():
        return [rows for rows in gc.get_objects() if type(rows) is SegmentRows]

    node = LedgerFixture()
    rows_of_other_tests = rows_in_memory()
    counts_at_trim = []
    monkeypatch.setattr("raftpay.core.replica.sealer.TEXTS_BYTES_MAX", -1)
    monkeypatch.setattr(memory, "_malloc_trim", lambda _: counts_at_trim.append(len(rows_in_memory())))

    node.pay(25)

    assert counts_at_trim == [len(rows_of_other_tests)]


class WatchedStore(ParquetStore):
    is_resting = None

    def decode(self, name, data, rows):
        self.is_resting = False
        return super().decode(name, data, rows)

    def rest(self):
        self.is_resting = True
        super().rest()


def test_an_archive_that_reads_a_segment_to_open_lets_its_store_rest_afterwards():
    disk, store = SimDisk(), WatchedStore()
    archive = opened(disk, ParquetStore())
    run(archive.seal(segments(1, 5)[0]))
    disk.remove(lookup_of(archive.files[0].name))

    opened(disk, store)

    assert store.is_resting


@pytest.mark.medium
@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="only glibc can be told to return memory")
def test_only_a_large_segment_returns_the_freed_blocks_to_the_system():
    said = subprocess.check_output([sys.executable, "-c", SEAL_BESIDE_FREED_BLOCKS], cwd=ROOT)
    after_small_mb, after_large_mb = map(int, said.split())

    assert after_small_mb - after_large_mb > 60
