"""Pages of an account: compiled code writes the bytes that Python would, and trusts no number in a file."""

from contextlib import closing, suppress
from dataclasses import dataclass
from random import Random
from uuid import UUID

import pytest
from msgspec import DecodeError, Raw, msgpack, structs

from raftpay import native
from raftpay.history.account_history import compiled_pager
from raftpay.history.archive import Archive
from raftpay.history.index.pages import PageDamagedError
from raftpay.history.queries import SealedFiles
from raftpay.ledger import TIME_MAX, Account, AccountQuery, Command, CreateAccounts, CreateTransfers, Ledger
from raftpay.ledger.sealed_history import RowQuery
from raftpay.ledger.slices import DiskJob, run_slices
from raftpay.ledger.snapshot.window import WindowSizes
from raftpay.storage.disk import RealDisk, RealFile
from tests.history.account_pages import NAMES, garbled, transfer
from tests.history.columnar import choose_layout
from tests.history.histories import CALLERS, CODES, PLAIN, run
from tests.history.side_by_side import SideBySide

pytestmark = pytest.mark.skipif(not native.IS_COMPILED, reason="compares compiled code with Python")


@dataclass
class PagedLedgers:
    """sealed, kept: the same ledger with its rows in files, and in memory."""

    archive: Archive
    sealed: Ledger
    kept: Ledger


@pytest.fixture
def state(tmp_path):
    with closing(Archive.open(RealDisk(tmp_path), "pay-1", PLAIN)) as archive:
        dice, made, sizes = Random(1), [], WindowSizes(20, 60, 2**32 - 100)
        found = PagedLedgers(archive, Ledger(SealedFiles(archive), sizes=sizes), Ledger(sizes=sizes))
        requests = [CreateAccounts([Account(name, "EUR") for name in NAMES])]
        for number in range(330):
            made.append(transfer(dice, str(UUID(int=number**15)) if number < 150 else f"t{number}", made))
            requests.append(CreateTransfers(made[-1:], dice.choice(CALLERS) if number > 80 else "shop"))
        for number, request in enumerate(requests):
            for ledger in (found.sealed, found.kept):
                ledger.apply(Command(17 * 10**17 + number * 10**8, [request]))
        for segment in found.sealed.segments():
            choose_layout(archive, is_columnar=segment.number % 2 == 0)
            run(archive.seal(segment.rows()))
        found.sealed.drop_before(archive.segments)
        yield found


def test_a_reply_has_the_bytes_that_python_makes_of_the_same_rows(state):
    dice, encoded = Random(2), []
    times = [one.timestamp for one in state.kept.account_transfers(AccountQuery("a", limit=256)).items]
    for _ in range(150):
        query = AccountQuery(
            dice.choice(NAMES),
            dice.choice((0, 0, -(2**70), dice.choice(times))),
            dice.choice((TIME_MAX, 2**70, dice.choice(times))),
            dice.choice((None, None, None, None, -1, 2**64, *CODES)),
            dice.choice(("", "", "debit", "credit")),
            dice.choice((3, 20, 256)),
            dice.random() < 0.5,
        )
        with_balances = dice.random() < 0.3
        while True:
            plain = (state.kept.account_balances if with_balances else state.kept.account_transfers)(query)
            page = run_slices(state.sealed.queries.account_reply(query, with_balances=with_balances))

            assert msgpack.encode(page) == msgpack.encode(plain), query
            encoded += [one for one, sent in zip(plain.items, page.items, strict=True) if isinstance(sent, Raw)]
            if not (query := structs.replace(query, cursor=page.cursor)).cursor:
                break

    for field in ("target_id", "metadata", "value_date", "reference", "by", "transfer_id"):
        assert any(getattr(one, field, None) for one in encoded), field
    assert {getattr(one, "pending_status", "") for one in encoded} == {"", "posted", "voided", "expired"}


def test_pages_that_the_kernel_lacks_are_read_by_jobs_only(state, monkeypatch):
    reads, pread = [], RealFile.pread
    for number in range(state.archive.segments):
        state.archive.lookup(number).compiled.descriptor = -1
    monkeypatch.setattr(native.sealing, "gather", lambda *_, **__: None)
    monkeypatch.setattr(RealFile, "pread", lambda *arguments: reads.append(1) or pread(*arguments))

    in_jobs = 0
    for step in state.sealed.queries.account_reply(AccountQuery("a"), with_balances=True):
        assert len(reads) == in_jobs
        if isinstance(step, DiskJob):
            run(step.steps)
            in_jobs = len(reads)

    assert len(reads) == in_jobs > 0


def test_a_flipped_bit_is_noticed_and_the_file_is_made_again(state, tmp_path):
    path, query = tmp_path / state.archive.derived[0], AccountQuery("a")
    whole = path.read_bytes()
    choose_layout(state.archive, is_columnar=True)
    path.write_bytes(whole[:4100] + bytes([whole[4100] ^ 1]) + whole[4101:])

    page = run_slices(state.sealed.queries.account_reply(query, with_balances=True))

    assert msgpack.encode(page) == msgpack.encode(state.kept.account_balances(query))
    assert path.read_bytes() == whole


@pytest.mark.long
def test_no_file_makes_it_read_out_of_bounds():
    """`make sanitize` sees those reads that do not crash."""
    dice, refused = Random(3), 0
    pair = SideBySide(dice)
    pair.seal(4, 60)
    archive, state, numbers = pair.archive, pair.maker.state, range(4)
    pager, files = compiled_pager(archive), [pair.disk.open(next(archive.derived_of(number))) for number in numbers]
    for _ in range(1000):
        number, names = dice.choice(numbers), dice.choice((None, (state.account_ids, state.currencies)))
        archive.opened[number] = garbled(dice, files[number])
        try:
            with suppress(UnicodeDecodeError, DecodeError):
                pager.rows(0, RowQuery(dice.randrange(20), 999, 999, names=names), 999, numbers)
                pager.last_row(1, dice.randrange(200), dice.randrange(state.time), numbers[::-1])
        except PageDamagedError:
            refused += 1
        del archive.opened[number]

    assert 100 < refused < 900
