"""The records that one `pay` writes. Later releases look them up, so add to these lists, and change nothing in them."""

import time

import pytest

from raftpay.ledger import AccountQuery, CreateTransfers, Transfer
from raftpay.payment_files.register import FILES
from raftpay.protocol import Operations
from raftpay.server.writes.account_scope import USED_BY_BATCH, scope_violation
from tests.payment_files.back_office import DAY_NS, HEADER

CREATE = Operations.create_transfers
DAY = 21_000
# The digests of the three files, and of the --run name 2026/06.
FIRST = "a3609f8ae9cd118e1739ed443c8a5f8a"
SECOND = "1ff70989b87e4b0fa7574b0eb59c9d18"
KEYED = "94af00d17e385954830171d1845fe7a8"
RUN_NAME = "f3908bba0f0416d0e85b71bcaad9b5ab"


def records(office, text, *flags):
    office.node.ahead_ns = DAY * DAY_NS + DAY_NS // 2 - time.time_ns()
    office.pay(text, *flags)
    page = office.node.ledger.account_transfers(AccountQuery(FILES))
    return [f"{record.id} {record.reference}".strip() for record in page.items]


def test_a_file_without_ids(office):
    text = HEADER.replace("\n", ",metadata.month\n") + "firm,ann,1.00,EUR,rent,6\n\nfirm,bob,2.00,EUR,fuel,6\n"

    assert records(office, text, "--run", "2026/06") == [
        "ids:f091e09cd148b498efb4e7ecc3ada1c8:sketch:1 qzD8dMuq/knMTelv",
        f"ids:{FIRST}:at:09a7cf22009a:1 1 4",
        f"file:{FIRST} {FIRST}",
        f"name:624a77a45bae5851427b9d31cb6fa12d {FIRST}",
        f"like:21000:101e7a81fe0f30bd7abf4435 {FIRST}",
        f"like:21000:fc6b83f1c686cf9c0b63641c {FIRST}",
        f"file:{FIRST}:1:sketch f091e09cd148b498efb4e7ecc3ada1c8",
        f"name:{RUN_NAME}:key",
        f"file:{FIRST}:1:dialects",
        f"file:{FIRST}:1:rows f37a8ee77049e59cf8398627710d97f3",
        f"file:09a7cf22009aa6b23a4e251870b6e6e0:same {FIRST} 4 1",
        "like:20999:000000000000000000000001",
        "like:21000:000000000000000000000001",
        f"ids:{RUN_NAME}:named:1 {FIRST} 1 f091e09cd148b498efb4e7ecc3ada1c8 1",
        f"run:{FIRST}:1 {FIRST} 4 0 1 2026_06~d2862593f4f2/salaries.csv",
        f"through:{FIRST}:1",
        f"done:{FIRST}:1",
    ]


def test_a_file_with_ids_and_a_refused_line(office):
    assert records(office, "id," + HEADER + "01,firm,ann,1.00,EUR,rent\n02,poor,bob,2.00,EUR,fuel\n") == [
        f"ids:{SECOND}:1 01 02",
        "ids:825f422a7886956a3f2cc6350f6021f4:sketch:1 qzD8dGyvR+PMTelv",
        f"file:{SECOND} {SECOND}",
        f"name:624a77a45bae5851427b9d31cb6fa12d {SECOND}",
        f"file:{SECOND}:1:sketch 825f422a7886956a3f2cc6350f6021f4",
        f"file:{SECOND}:1:dialects",
        f"file:2c2607f31b9482468d3f2378cf0f24cd:same {SECOND} 3 0",
        f"ids:912fb05586a72362e7e360dc72529ca8:numbered:1 {SECOND}:1",
        f"ids:1b4c0d86452f64b15da81b8cea44c0e4:numbered:1 {SECOND}:1",
        f"run:{SECOND}:1 {SECOND} 3 1 1 /salaries.csv",
        f"through:{SECOND}:1 refused",
    ]


def test_a_file_with_a_key(office):
    assert records(office, "Nr," + HEADER + "17,firm,ann,1.00,EUR,rent\n", "--key", "Nr", "--run", "2026/06") == [
        f"ids:{KEYED}:1 85a4aea1b62ebc311f6b6f1aa24f3aa6:0:06997279613150822101445962414",
        "ids:1541c5f0b535ee31d138989ba26174e3:sketch:1 qzD8dMxN",
        f"file:{KEYED} {KEYED}",
        f"file:14cfd094b05e68a98c74c8fc0f59df3d {KEYED}",
        f"name:624a77a45bae5851427b9d31cb6fa12d {KEYED}",
        f"file:{KEYED}:1:sketch 1541c5f0b535ee31d138989ba26174e3",
        f"name:{RUN_NAME}:key abc317c13714 --key nr",
        f"run:{KEYED}:1 {KEYED} 2 1 1 2026_06~d2862593f4f2/salaries.csv",
        f"through:{KEYED}:1",
        f"done:{KEYED}:1",
    ]


@pytest.mark.parametrize("flags", [[], ["--key", "Nr"]])
def test_a_limited_token_cannot_take_the_id_of_a_payment_or_record(office, flags):
    written = records(office, "Nr," + HEADER + "17,firm,ann,1.00,EUR,rent\n", "--run", "2026/06", *flags)
    ids = [*office.node.created, *(record.split()[0] for record in written)]
    assert f"name:{RUN_NAME}:key" in ids
    assert len(office.node.created) == 1

    for taken in ids:
        request = CreateTransfers([Transfer(taken, "shop:a", "shop:b", 1)])
        violation = scope_violation(CREATE, USED_BY_BATCH[CREATE], request, "shop:")
        assert "are those of `raftpay pay`" in violation, taken
