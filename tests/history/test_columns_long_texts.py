"""Columns of over 1 MiB take other paths than short ones, on which the event loop can run."""

from raftpay import native
from raftpay.history.columns import lengths_of, utf8_of
from raftpay.history.index.keys import PackedKeys, pairs
from raftpay.ledger.fields import encode_metadata
from raftpay.ledger.row import joined_texts


def test_a_long_column_is_copied_and_measured_exactly():
    texts = [encode_metadata({"a": "é€😀" * number, 'b"': "x"}) if number % 7 else "" for number in range(600)]

    column = joined_texts([["first"], joined_texts([texts])])

    assert utf8_of(column) == "".join(["first", *texts]).encode()
    assert len(utf8_of(column)) > 1 << 20
    assert lengths_of(column).tolist() == [5, *map(len, texts)]
    if native.IS_COMPILED:
        packed = PackedKeys.of(texts)
        assert native.sealing.pairs(packed.data, packed.ends) == pairs(packed.data, packed.ends)
