"""The records that one `pay` writes. Later releases look them up, so add to these lists, and change nothing in them."""

import time

from raftpay.ledger import AccountQuery
from raftpay.payment_files.register import FILES
from tests.payment_files.back_office import DAY_NS, HEADER

DAY = 21_000
# The digests of the two files.
FIRST = "a3609f8ae9cd118e1739ed443c8a5f8a"
SECOND = "1ff70989b87e4b0fa7574b0eb59c9d18"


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
        f"file:{FIRST}:1:dialects",
        f"file:{FIRST}:1:rows f37a8ee77049e59cf8398627710d97f3",
        f"file:09a7cf22009aa6b23a4e251870b6e6e0:same {FIRST} 4 1",
        "like:20999:000000000000000000000001",
        "like:21000:000000000000000000000001",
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
