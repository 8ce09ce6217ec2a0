"""Row-major lookup files: they read like columnar ones, and pack what they can."""

import lzma
import re
from pathlib import Path
from random import Random

import numpy as np
import pytest

from raftpay.core.history.chain import manifest_of
from raftpay.core.history.column_loops import try_unhex_uuids
from raftpay.core.history.columns import genesis, segment_of
from raftpay.core.history.index import lookup_records
from raftpay.core.history.index.lookup_format import HEAD_STRIDE, encode_lookup
from raftpay.core.history.index.lookup_reader import open_lookup
from raftpay.core.history.index.read_cache import ReadCache
from raftpay.core.ledger.ledger import Ledger
from raftpay.core.ledger.row import LedgerRow
from raftpay.core.ledger.snapshot.window import WindowSizes
from raftpay.core.storage.overlay import file_in_memory
from raftpay.model import Account, Command, CreateAccounts, CreateTransfers, Transfer
from tests.core.history.columnar import encode_columnar
from tests.core.history.histories import HistoryMaker


def lookup_bytes(seed, encode=encode_lookup):
    maker = HistoryMaker(Random(seed), uuids=seed % 2, is_new=seed > 1)
    segment = segment_of(maker.segment(300, failed=2, accounts=40))
    return b"".join(encode(segment, manifest_of(segment, genesis("pay-1")), []))


def recorded_bytes(kind):
    """The same segment's file in the columnar layout, as 0.12.0 wrote it."""
    return lzma.decompress(Path(__file__).with_name("columnar_files").joinpath(f"{kind}.xz").read_bytes())


def rows_of(lookup, places):
    return [*map(lookup.cells, places, lookup.records(places), strict=True)]


def places_of(lookup, account):
    return [*map(lookup.place_of, range(*lookup.entries(account, 0, 2**62)))]


@pytest.mark.parametrize("kind", range(4))
def test_the_columnar_files_of_the_tests_are_those_of_a_release(kind):
    assert lookup_bytes(kind, encode_columnar) == recorded_bytes(kind)


@pytest.mark.parametrize("kind", range(4))
def test_both_layouts_give_the_same_rows_and_the_same_directory(kind):
    old, new = (
        open_lookup(file_in_memory("lookup", [data]), ReadCache())
        for data in (recorded_bytes(kind), lookup_bytes(kind))
    )

    assert new.header.sections["long_texts"].size > 0 < new.header.records.texts_bytes
    for places in (range(len(old)), range(len(old))[::-1], range(5, 6), range(0), [299, 7]):
        assert rows_of(new, places) == rows_of(old, places)
        if isinstance(places, range):
            assert new.lack_reference(places).tolist() == old.lack_reference(places).tolist()
    assert new.moved().tolist() == old.moved().tolist()
    for account in range(42):
        assert places_of(new, account) == places_of(old, account)
    assert sum(len(places_of(new, account)) for account in range(42)) > len(new)


@pytest.mark.parametrize("encode", [encode_columnar, encode_lookup])
def test_each_account_finds_its_row_in_a_directory_of_several_parts(encode):
    count = HEAD_STRIDE // 2 + 2
    ledger = Ledger(sizes=WindowSizes(count, count))
    ledger.apply(Command(1, [CreateAccounts([Account(f"a{at}", "EUR") for at in range(2 * count)])]))
    payments = [Transfer(f"t{at}", f"a{2 * at}", f"a{2 * at + 1}", 1) for at in range(count)]
    ledger.apply(Command(ledger.time + 1, [CreateTransfers(payments)]))
    segment = segment_of(ledger.segments()[-1].rows())
    content = encode(segment, manifest_of(segment, genesis("pay-1")), [])
    lookup = open_lookup(file_in_memory("lookup", [b"".join(content)]), ReadCache())

    assert [places_of(lookup, account) for account in range(2 * count)] == [[at // 2] for at in range(2 * count)]
    assert places_of(lookup, 2 * count) == []


@pytest.mark.parametrize("kind", range(4))
def test_a_columnar_file_gives_the_id_of_a_row_without_reading_its_other_texts(kind):
    lookup, reads = open_lookup(file_in_memory("lookup", [recorded_bytes(kind)]), ReadCache()), []
    places, read = range(len(lookup)), lookup._pages.read
    rows = [LedgerRow(*cells) for cells in rows_of(lookup, places)]
    lookup._pages.read = lambda size, offset: reads.append(size) or read(size, offset)

    assert [*map(lookup.id, places)] == [row.id for row in rows]
    assert len(reads) <= 3 * len(rows)


@pytest.mark.parametrize(
    ("sizes", "room"),
    [([], 0), ([16] * 9, 16), ([16, 40, 60], 60), ([16] * 9 + [200], 16), ([256] * 9, 256), ([257] * 9, 0)],
)
def test_rows_get_room_for_their_texts_unless_that_wastes_much_space(sizes, room):
    assert lookup_records.choose_texts_bytes(np.array(sizes, np.int64)) == room


def test_only_uuids_in_lower_case_are_packed():
    uuid, packed = b"01234567-89ab-cdef-0f1e-2d3c4b5a6978", memoryview(bytearray(32))

    for text in (uuid + uuid[:at] + bytes([code]) + uuid[at + 1 :] for at in range(len(uuid)) for code in range(256)):
        is_uuid = re.fullmatch(rb"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}", text[len(uuid) :])
        assert try_unhex_uuids(text, packed) == bool(is_uuid), text
        assert not is_uuid or packed.hex() == text.decode().replace("-", "")
