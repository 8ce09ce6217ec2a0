"""`transaction load` reads its input once, and its memory does not grow with the file."""

import json
import tracemalloc
from collections import deque

import pytest

from raftpay.app import item_spool
from raftpay.app.bulk_sender import send
from raftpay.app.disk_dict import DiskDict
from raftpay.app.item_spool import ItemSpool, lines_of
from raftpay.errors import ConfigError, StorageError
from raftpay.testing import InMemoryClient

NOON = 1_704_110_400 * 10**9


@pytest.fixture(autouse=True)
def _commands_find_the_cluster():
    """These tests need no cluster."""


def account(id_, **more):
    return json.dumps({"account": {"id": id_, "currency": "EUR", **more}})


def transfer(id_, credit="ann", **more):
    return json.dumps(
        {"transfer": {"id": id_, "debit_account": "bank", "credit_account": credit, "amount_minor": 1, **more}}
    )


def test_the_items_stay_as_they_were_read_when_the_file_changes(tmp_path):
    file = tmp_path / "in.jsonl"
    file.write_text(f"\ufeff{account('b')}\r\n\n{transfer('b')}\n{transfer('a')}")

    with DiskDict() as store:
        items = ItemSpool(lines_of(file), store)
        file.write_text(transfer("other"))

        assert [[item.id for item in items] for _ in range(2)] == [["b", "b", "a"]] * 2


def test_each_line_is_parsed_once_and_keeps_all_its_fields(monkeypatch):
    leg = {"debit_account": "a", "credit_account": "b", "amount_minor": 2**64, "flags": ["pending"], "timeout_s": 5}
    condition = {"account_id": "a", "balance_min_minor": -1, "with_holds": True}
    dated = {"value_date": "2025-01-31", "metadata": {"name": "Müller"}}
    lines = [
        account("a"),
        account("b", overdraft_limit_minor=0, reference="\n", flags=["imported"], timestamp=NOON),
        transfer("t", amount_minor=None, code=-1, **dated),
        json.dumps({"transaction": {"id": "x", "legs": [leg], "conditions": [condition], **dated}}),
        json.dumps({"transaction": {"id": "y", "posts": "x", "forced": True, **dated}}),
    ]
    expected = list(map(item_spool.item_in, lines))

    with DiskDict() as store:
        items = ItemSpool(lines, store)
        monkeypatch.delattr(item_spool, "item_in")

        assert list(items) == expected


@pytest.mark.parametrize(
    ("is_voided_by_file", "result"), [(True, "exists"), (False, "pending_transfer_already_voided")]
)
@pytest.mark.parametrize("void_id", ["hold", "order", "order/0"])
def test_a_file_that_voids_its_own_hold_can_be_loaded_again(raftpay_memory, void_id, is_voided_by_file, result):
    leg = {"debit_account": "bank", "credit_account": "ann", "amount_minor": 1, "flags": ["pending"]}
    hold = {"transfer": {"id": "hold", **leg}} if void_id == "hold" else {"transaction": {"id": "order", "legs": [leg]}}
    void = {"transfer": {"id": "end", "target_id": void_id, "flags": ["void_pending"]}}
    if void_id == "order":
        void = {"transaction": {"id": "end", "voids": void_id}}
    # The account between them puts the hold and its void into different calls.
    lines = [account("bank"), account("ann"), json.dumps(hold), account("ben"), json.dumps(void)]
    items = list(map(item_spool.item_in, lines))
    assert all(outcome for _, outcome in send(raftpay_memory, items, warn=print))

    again = send(raftpay_memory, items if is_voided_by_file else items[:-1], warn=print)

    assert [outcome.result.wire_name for _, outcome in again][2] == result


def test_a_file_without_line_breaks_is_refused_before_it_is_read_whole(tmp_path, monkeypatch):
    monkeypatch.setattr(item_spool, "LINE_LENGTH_MAX", 1000)
    file = tmp_path / "in.json"
    file.write_text(f"{transfer('a'):999}\n[{', '.join([transfer('b')] * 100)}]")

    with DiskDict() as store, pytest.raises(ConfigError, match="line 2: found over 1,000 characters"):
        ItemSpool(lines_of(file), store)


def test_a_full_temporary_folder_is_named():
    with DiskDict() as store:
        store._execute("PRAGMA max_page_count = 4")

        with pytest.raises(StorageError, match=r"disk is full\. Set TMPDIR"):
            store.try_add("key", "x" * 100_000)


@pytest.mark.medium
def test_reading_and_checking_an_import_takes_no_memory_for_each_line():
    """The last transfer lacks its account, so every check runs, and the ledger in memory stays empty."""

    def peak_bytes(count):
        def lines():
            yield account("bank", flags=["imported"], timestamp=NOON)
            for n in range(count):
                yield account(f"a{n}", flags=["imported"], timestamp=NOON + 1 + n)
            for n in range(count + 1):
                yield transfer(f"t{n}", f"a{n}", flags=["imported"], timestamp=NOON + 10**6 + n)

        with InMemoryClient() as client, DiskDict() as store:
            tracemalloc.start()
            try:
                with pytest.raises(ConfigError, match="too young for their transfers: 1"):
                    deque(send(client, ItemSpool(lines(), store), warn=print), maxlen=0)
                return tracemalloc.get_traced_memory()[1]
            finally:
                tracemalloc.stop()

    bound = peak_bytes(1000) + 100_000
    # A peak includes what the rest of the process allocates meanwhile, so the lower of two counts.
    assert any(peak_bytes(4000) < bound for _ in range(2))
