"""The compiled part of the ledger. The other tests of this room use it, too, unless RAFTPAY_PURE is set."""

from random import Random

import msgspec
import numpy as np

from raftpay import native
from raftpay.archive.parquet_file import packed_deltas
from raftpay.ledger import Account, AccountFlag, Command, CreateAccounts, CreateTransfers, Ledger, Transfer
from raftpay.ledger.id_rows import id_rows
from raftpay.ledger.logged import count_plain, read_command
from raftpay.ledger.types import COMMAND_VERSION
from tests.ledger.both_ways import compare

# Quick ones, whose rows leave memory, and pass 2^31 and 2^32.
SEEDS = [2, 24, 25, 30]


def logged(command: Command) -> bytes:
    return bytes((COMMAND_VERSION,)) + msgspec.msgpack.encode(command)


def test_compiled_and_python_ledgers_agree_on_random_commands() -> None:
    assert compare(SEEDS) > 10_000


def test_refused_transfers_leave_the_others_of_their_batch_plain() -> None:
    ledger = Ledger()
    poor = Account("poor", "EUR", flags=AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS, overdraft_limit=5)
    ledger.apply(Command(1, [CreateAccounts([poor, Account("shop", "EUR")])]))
    events = [Transfer(f"t{number}", "poor", "shop", 3) for number in range(3)]

    command = read_command(logged(Command(100, [CreateTransfers(events[:1]), CreateTransfers(events[1:])])))
    answers = ledger.apply(command)

    assert not isinstance(command, Command)
    assert [len(answer.results) for answer in answers] == [1, 2]
    assert [bool(result) for answer in answers for result in answer.results] == [False, True, True]
    assert ledger.transfer_count == 1


def test_a_request_that_passes_for_plain_can_be_decoded_and_has_no_flags() -> None:
    """Otherwise a leader would log what stops every node."""
    whole = msgspec.msgpack.encode(
        [Transfer("t1", "a", "b", 2**40, code=300, reference="家賃", currency="EUR"), Transfer("t2", "a", "b", 1)]
    )
    damaged = [whole[:at] + bytes([byte]) + whole[at + 1 :] for at in range(len(whole)) for byte in range(256)]

    for events in filter(count_plain, damaged):
        decoded = msgspec.msgpack.decode(events, type=list[Transfer])
        assert [event.flags for event in decoded] == [0] * count_plain(events)
        assert max(map(len, msgspec.msgpack.decode(events))) <= len(Transfer.__struct_fields__)
    assert [count_plain((whole + b"\0")[:size]) for size in range(len(whole) + 2)] == [0] * len(whole) + [2, 0]


def test_the_table_of_ids_is_a_dict() -> None:
    dice, ids = Random(1), [f"id{number}" for number in range(3000)]
    rows, expected = id_rows(ids.__getitem__), dict[str, int]()

    for _ in range(20_000):
        row = dice.randrange(len(ids))
        if ids[row] in expected and dice.randrange(3):
            del rows[ids[row]], expected[ids[row]]
        else:
            rows[ids[row]] = expected[ids[row]] = row

    assert dict(rows) == expected
    assert [rows.get(id_) for id_ in ids] == [expected.get(id_) for id_ in ids]


def test_numbers_of_any_size_are_packed_alike() -> None:
    """The files that `compare` looks at have few sizes."""
    dice = Random(1)
    for count in (0, 1, 32, 127, 128, 129, 300):
        for bits in range(1, 65):
            deltas = np.array([dice.getrandbits(bits) - (1 << 63) * (bits == 64) for _ in range(count)], np.int64)

            assert native.sealing.packed_deltas(deltas) == packed_deltas(deltas)


def test_a_module_compiled_from_another_source_is_not_used() -> None:
    assert not native.is_current("plain", 0)
