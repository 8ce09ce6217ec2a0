"""Whole replies from compiled code: they have Python's bytes, cost a read for each row, and trust no file."""

import os
from array import array
from collections import Counter
from collections.abc import Generator
from contextlib import closing
from random import Random
from uuid import UUID

import pytest
from msgspec import DecodeError, msgpack, structs

from raftpay import native
from raftpay.history.archive import Archive
from raftpay.history.index.pages import CONTENT_BYTES, PAGE_BYTES, PagedContent, PagedFile
from raftpay.history.missing import MissingSegments
from raftpay.history.queries import SealedFiles
from raftpay.history.quick_replies import ATTEMPTS_MAX, DISK_READS_MAX, CompiledReplies
from raftpay.history.summaries import decode_summary
from raftpay.ledger import (
    TIME_MAX,
    Account,
    AccountFlag,
    AccountQuery,
    Command,
    CreateAccounts,
    CreateTransactions,
    CreateTransfers,
    Ledger,
    Transaction,
    Transfer,
    TransferFlag,
)
from raftpay.ledger.flags import ADJUST, KEEP_REST, PENDING, POST, REVERSAL, VOID
from raftpay.ledger.internal_accounts import FILES_ACCOUNT
from raftpay.ledger.slices import PageWait, run_slices
from raftpay.ledger.snapshot.window import WindowSizes
from raftpay.ledger.types import AUDIT_ACCOUNT, COMMAND_VERSION, AuditEvent, Operate, OperatorAction, UpdateAccount
from raftpay.server.queries.query_replies import LookupReply
from raftpay.storage.disk import RealDisk
from tests.history.account_pages import NAMES, garbled, transfer
from tests.history.columnar import choose_layout
from tests.history.histories import CALLERS, CODES, PAIRS, PLAIN, REFERENCES, run
from tests.history.side_by_side import EagerArchive

pytestmark = pytest.mark.skipif(not native.IS_COMPILED, reason="compares compiled code with Python")
QUIET = ("quiet", "late", FILES_ACCOUNT, "unused")
ASKED = (*NAMES, *NAMES, *QUIET, AUDIT_ACCOUNT)


class PageCache:
    """Decides which reads of compiled code miss. A page that was missed arrives with the next wait, and no sooner."""

    def __init__(self):
        self.pages, self._asked = set(), set()

    def has(self, descriptor, offset, size):
        wanted = {(descriptor, at // PAGE_BYTES) for at in (offset, offset + size - 1)}
        self._asked |= wanted
        return wanted <= self.pages

    def deliver(self):
        self.pages |= self._asked

    def evict(self):
        self.pages, self._asked = set(), set()


class WholeReplies:
    """Runs the queries of CompiledReplies to their end. With `is_cold`, it first drops the files from the page cache.

    The kernel may then deliver a page before the read returns. So tests that count waits call `control_misses`.

    `reads` counts the reads of the last attempt, and `waits` the last query's waits for the disk.
    """

    def __init__(self, ledger, archive, folder):
        self.replies, self._folder = CompiledReplies(ledger, archive), folder
        self.accounts = self.replies.accounts
        self.is_cold, self.cache = False, PageCache()
        self.reads = self.waits = 0
        (folder / "probe").write_bytes(b"x")
        with closing(PagedFile(archive.read_cache.open(RealDisk(folder), "probe"), archive.read_cache)) as pages:
            if native.sealing.gather(pages.descriptor, array("q", [0]), 1, may_wait=False) is None:
                pytest.skip("this file system cannot read from the page cache alone")

    def control_misses(self):
        # The kernel must have every page, or it would add misses of its own.
        for path in self._folder.glob("index/*"):
            path.read_bytes()
        self.replies._replier.cache.is_cached = self.cache.has

    def _evict_from_kernel(self):
        for path in self._folder.glob("index/*"):
            with path.open("rb") as file:
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)

    def finish(self, slices, after_wait=lambda: None):
        self.waits = 0
        while True:
            before = self.replies.reads
            try:
                job = next(slices)
            except StopIteration as end:
                self.reads = self.replies.reads - before
                return end.value
            run(job.steps)
            self.cache.deliver()
            self.waits += 1
            assert self.waits <= ATTEMPTS_MAX
            after_wait()

    def __getattr__(self, name):
        def ask(*given, **named):
            if self.is_cold:
                self._evict_from_kernel()
            return self.finish(getattr(self.replies, name)(*given, **named))

        return ask


class Node:
    """A ledger that seals its segments, and `kept`, which has the same rows in memory and gives the right answers."""

    def __init__(self, archive, sizes):
        self.archive, self.ledger, self.kept = archive, Ledger(SealedFiles(archive), sizes=sizes), Ledger(sizes=sizes)
        self.quick = WholeReplies(self.ledger, archive, archive.disk.root)

    def apply(self, request, step=10**8, version=COMMAND_VERSION):
        for ledger in (self.ledger, self.kept):
            ledger.apply(Command(max(ledger.time, 17 * 10**17) + step, [request]), version=version)

    def seal(self, behind=0):
        """Seals every segment, and lets the ledger drop all but the last `behind` of them."""
        for segment in self.ledger.segments():
            run(self.archive.seal(segment.rows()))
        self.ledger.drop_before(self.archive.segments - behind)
        for index in self.archive.indexes:
            while index.has_work:
                run(index.work())

    def open_files(self):
        for number in range(self.archive.segments):
            self.archive.lookup(number)
        for index in self.archive.indexes:
            for one in index.runs:
                one._open()


def encoded(reply):
    return msgpack.encode(run_slices(reply) if isinstance(reply, Generator) else reply)


class Story:
    """Applies requests of all kinds to a node, and compares its quick replies with the right ones."""

    def __init__(self, node, seed):
        self.node, self.dice, self.made, self.times = node, Random(seed), [], [0]
        # Counts the compared replies, and the declined ones, by what they had.
        self.seen = Counter()
        node.apply(CreateAccounts([self._account(name) for name in (*NAMES, *QUIET) if name != "late"]))

    def _account(self, name):
        dice = self.dice
        metadata = dice.choice((None, dict(dice.sample(PAIRS, 2))))
        return Account(name, "EUR", dice.choice(CODES), reference=dice.choice(REFERENCES), metadata=metadata)

    def go_on(self, count):
        dice = self.dice
        for _ in range(count):
            number = len(self.made)
            id_ = str(UUID(int=number**13)) if number // 100 % 2 else f"t{number}"
            one = transfer(dice, id_, self.made[-dice.choice((10, 1000)) :])
            request = None
            match dice.randrange(60):
                case 0:
                    one = Transfer(id_, *dice.sample((dice.choice(QUIET[:3]), "a"), 2), 5)
                case 1:
                    request = CreateTransactions([Transaction(id_, [Transfer("", "a", NAMES[1], 3)])])
                case 2:
                    request = AuditEvent("eve", "hand_over n2")
                case 3:
                    request = UpdateAccount("a", dict(dice.sample(PAIRS, 1)))
                case 4:
                    request = CreateAccounts([self._account("late")])
                case 5 | 6 if targets := [made.id for made in self.made if made.flags == REVERSAL]:
                    one = Transfer(id_, "", "", 1, flags=REVERSAL, target_id=dice.choice(targets))
            self.made.append(one)
            self.node.apply(request or CreateTransfers([one], dice.choice(CALLERS)))
            self.times.append(self.node.kept.time)

    def _compare(self, kind, quick, right):
        self.seen[kind, quick is not None] += 1
        assert quick is None or encoded(quick) == encoded(right), kind
        return quick is not None

    def compare_lookups(self, count):
        dice, node = self.dice, self.node
        for id_ in dice.choices([one.id for one in self.made], k=count):
            ids = dice.choice(([id_], [id_], [id_, "", "t", "ü", id_, f"{id_}:0", f"{id_} 1", id_[:-1] + "x"]))
            prefix = dice.choice(("", "", "a", "c", "raftpay"))
            # The general path remembers how much of an old payment's refunds was reversed.
            if dice.random() < 0.5:
                node.ledger.lookup_transfers(ids)
            right = run_slices(LookupReply(node.kept, ids, prefix, 2**30).transfers())
            record = right[0]
            kind = "none" if record is None else record.pending_status or ("refunded" if record.refunded else "paid")
            where = "memory" if id_ in node.ledger.tables.transfers.rows else "disk"
            self._compare(f"{kind} in {where}", node.quick.transfers(ids, prefix), right)

    def compare_balances(self, count):
        dice, node = self.dice, self.node
        for _ in range(count):
            name, time = dice.choice(ASKED), dice.choice((*self.times, -(2**70), 2**70)) + dice.choice((-1, 0))
            right = node.kept.balance_at(name, time)
            quick = node.quick.balance_at(name, time)
            assert self._compare("balance", quick, right) or right is None
        names = [*ASKED, "nobody", "", "ü"] * dice.choice((1, 2))
        assert self._compare("accounts", node.quick.accounts(names), node.kept.lookup_accounts(names))

    def _has_changed_hold(self, records):
        hold_ids = {one.hold_id for one in records if getattr(one, "pending_status", "")}
        steps = (one for one in self.made if one.flags & (KEEP_REST | ADJUST) and one.target_id in hold_ids)
        return any(self.node.kept.lookup_transfers([one.id for one in steps]))

    def compare_pages(self, count):
        dice, node = self.dice, self.node
        for _ in range(count):
            query = AccountQuery(
                dice.choice([name for name in ASKED if node.kept.queries.has_account(name)]),
                dice.choice((0, 0, 0, -(2**70), 2**70, TIME_MAX, *dice.choices(self.times, k=3))),
                dice.choice((TIME_MAX, TIME_MAX, TIME_MAX, 2**70, -1, -(2**70), *dice.choices(self.times, k=3))),
                dice.choice((None, None, None, None, None, -1, 2**64, *CODES)),
                dice.choice(("", "", "debit", "credit")),
                dice.choice((3, 20, 100)),
                newest_first := dice.random() < 0.5,
                dice.choice(("", "", "", f"h{'on'[newest_first]}{dice.choice((0, '9' * 19))}")),
            )
            with_balances = dice.random() < 0.3
            for _ in range(4):
                right = (node.kept.account_balances if with_balances else node.kept.account_transfers)(query)
                quick = node.quick.account_page(query, with_balances=with_balances)
                # A filter that few rows pass can use up the attempts.
                is_quick = self._compare("page", quick, right)
                assert is_quick or node.quick.waits == ATTEMPTS_MAX or self._has_changed_hold(right.items), query
                self.seen.update(("total", True) for one in right.items if getattr(one, "hold_total", 0))
                if not (query := structs.replace(query, cursor=right.cursor)).cursor:
                    break


@pytest.fixture
def node(tmp_path):
    with closing(EagerArchive.open(RealDisk(tmp_path), "pay-1", PLAIN)) as archive:
        yield Node(archive, WindowSizes(10, 40, 2**32 - 100))


@pytest.fixture
def story(node):
    story = Story(node, 1)
    story.go_on(200)
    node.seal()
    story.go_on(5)
    node.open_files()
    return story


@pytest.mark.parametrize("seed", [pytest.param(0, marks=pytest.mark.medium), pytest.param(1, marks=pytest.mark.long)])
def test_replies_have_the_bytes_that_python_makes(node, seed):
    story = Story(node, seed)
    for turn in range(8):
        story.go_on(story.dice.choice((30, 110)))
        choose_layout(node.archive, is_columnar=turn % 3 == 1)
        if turn:
            node.seal(behind=turn % 4 == 3)
        story.go_on(story.dice.choice((0, 1, 20)))
        node.open_files()
        node.quick.is_cold = turn in (2, 5)

        story.compare_lookups(100)
        story.compare_balances(40)
        story.compare_pages(25)

    holds = ("pending", "posted", "voided", "expired")
    kinds = [f"{kind} in {where}" for kind in ("none", "paid", "refunded", *holds) for where in ("memory", "disk")]
    assert {kind for kind in (*kinds, "total") if not story.seen[kind, True]} <= {"pending in disk"}


def test_accounts_have_their_present_status_and_limit(node):
    flags = AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS
    node.apply(CreateAccounts([Account(name, "X.1", flags=flags) for name in ("open", "frozen", "closed")], "shop"))
    node.apply(Operate(OperatorAction.FREEZE, "frozen"))
    node.apply(Operate(OperatorAction.SET_OVERDRAFT_LIMIT, "open", 2**40))
    node.apply(CreateTransfers([Transfer("t", "open", "closed", 0, flags=PENDING | TransferFlag.CLOSING_CREDIT)]))

    right = node.kept.lookup_accounts(["open", "frozen", "closed"])

    assert [(one.status, one.overdraft_limit) for one in right] == [("open", 2**40), ("frozen", 0), ("closed", 0)]
    assert encoded(node.quick.accounts(["open", "frozen", "closed"])) == encoded(right)


def test_a_past_balance_is_found_among_imports_that_precede_an_expiry(node):
    """Only command version 1 allowed those."""
    node.apply(CreateAccounts([Account(name, "EUR") for name in "ab"]))
    node.apply(CreateTransfers([Transfer("hold", "a", "b", 7, flags=PENDING, timeout_s=1)]))
    start = node.kept.time
    node.apply(CreateTransfers([]), 5 * 10**9)
    imports = [Transfer(f"i{at}", "a", "b", at, flags=TransferFlag.IMPORTED, timestamp=start + at) for at in (5, 9)]
    node.apply(CreateTransfers(imports), version=1)

    assert node.ledger.tables.transfers.is_out_of_order
    for time in (start, start + 5, start + 8, start + 9, TIME_MAX):
        assert encoded(node.quick.balance_at("a", time)) == encoded(node.kept.balance_at("a", time))


@pytest.mark.parametrize(("idle_accounts", "needs_index"), [(0, False), (200, True)])
def test_a_past_balance_needs_no_index_where_most_accounts_move(tmp_path, idle_accounts, needs_index):
    with closing(Archive.open(RealDisk(tmp_path), "pay-1", PLAIN)) as archive:
        node, times = Node(archive, WindowSizes(20, 20)), []
        for name in ("a", "b", *map(str, range(idle_accounts))):
            node.apply(CreateAccounts([Account(name, "EUR")]), version=5)
        for number in range(archive.by_account.width + 1):
            node.apply(CreateTransfers([Transfer(f"t{number}-{at}", "a", "b", 1) for at in range(20)]), version=5)
            times.append(node.kept.time - 7)
        node.seal()
        node.open_files()
        (index_run,) = archive.by_account.runs
        index_run.close()

        found = node.quick.balance_at("a", times[5])

        assert encoded(found) == encoded(None if needs_index else node.kept.balance_at("a", times[5]))


def test_a_changed_hold_is_left_to_python(node):
    node.apply(CreateAccounts([Account(name, "EUR") for name in "ab"]))
    for flags in (POST | KEEP_REST, ADJUST, VOID):
        hold = Transfer(f"h{flags}", "a", "b", 7, flags=PENDING)
        end = Transfer(f"e{flags}", "", "", None if flags == VOID else 2, flags=flags, target_id=hold.id)
        node.apply(CreateTransfers([hold, end]))

        assert (node.quick.transfers([hold.id], "") is None) == (flags != VOID)


@pytest.mark.parametrize("newest_first", [False, True])
@pytest.mark.parametrize("is_ended", [False, True])
def test_the_old_rows_of_a_changed_hold_are_listed_with_its_current_status(node, is_ended, newest_first):
    node.apply(CreateAccounts([Account(name, "EUR") for name in "abcd"]))
    steps = [Transfer(f"s{flags}", "", "", 5, flags=flags, target_id="h") for flags in (POST | KEEP_REST, ADJUST)]
    node.apply(CreateTransfers([Transfer("h", "a", "b", 7, flags=PENDING), *steps]))
    if is_ended:
        node.apply(CreateTransfers([Transfer.capture("end", "h")]))
    query = AccountQuery("a", newest_first=newest_first)

    for turn in range(2):
        reply = node.quick.account_page(query, with_balances=False)
        reply = reply or node.ledger.queries.account_reply(query, with_balances=False)
        statuses = [row["pending_status"] for row in msgpack.decode(encoded(reply))["items"] if row["flags"] & PENDING]
        assert statuses == ["posted" if is_ended else "pending"] * 3
        assert (node.ledger.tables.transfers.firsts[0] > 2**32 - 90) == bool(turn)
        for number in range(100):
            node.apply(CreateTransfers([Transfer(f"t{turn}-{number}", "c", "d", 1)]))
            if number == 80:
                node.seal()
        node.open_files()


def old_replies(story):
    """A page, a balance, a payment and an unknown id that all need the first segment or the index."""
    quick, paid = story.node.quick, next(one.id for one in story.made if one.flags & POST)
    return [
        quick.account_page(AccountQuery("a", limit=3), with_balances=False),
        quick.balance_at("a", story.times[15]),
        quick.transfers([paid], ""),
        quick.transfers(["t1x"], ""),
    ]


def test_it_waits_while_another_thread_reads(story):
    quick, query = story.node.quick, AccountQuery("a", limit=3)
    slices = quick.replies.account_page(query, with_balances=False)

    with story.node.archive.read_cache.lock:
        assert next(slices) is not None
        assert quick.accounts(["a"]) is not None

    assert encoded(quick.finish(slices)) == encoded(story.node.kept.account_transfers(query))


def test_it_waits_for_that_thread_once_and_only_if_it_needs_the_files(story):
    replies = story.node.quick.replies

    with story.node.archive.read_cache.lock:
        assert list(replies.balance_at("nobody", 1)) == []
        slices = replies.account_page(AccountQuery("a", limit=3), with_balances=False)
        job = next(slices)
    run(job.steps)

    with story.node.archive.read_cache.lock:
        assert list(slices) == []


WALLETS = [f"w{number}" for number in range(300)]


@pytest.fixture
def cold(tmp_path):
    """A node with the transfers t00000 to t11999 in four segments, none of which is in the page cache."""
    with closing(Archive.open(RealDisk(tmp_path), "pay-1", PLAIN)) as archive:
        node, dice = Node(archive, WindowSizes(3000, 3000)), Random(1)
        node.apply(CreateAccounts([Account(name, "EUR") for name in WALLETS]))
        for first in range(0, 12_000, 3000):
            numbers = range(first, first + 3000)
            node.apply(CreateTransfers([Transfer(f"t{one:05}", *dice.sample(WALLETS, 2), 1) for one in numbers]))
        node.seal()
        node.apply(CreateTransfers([]))
        node.open_files()
        node.quick.control_misses()
        yield node


def looked_up(node, ids):
    return encoded(LookupReply(node.kept, ids, "", 2**30).transfers())


def test_the_pages_of_many_old_transfers_are_fetched_together(cold):
    ids = [f"t{number:05}" for number in range(0, 9000, 150)]

    assert encoded(cold.quick.transfers(ids, "")) == looked_up(cold, ids)
    # An index has two levels here, and then comes the row.
    assert 1 <= cold.quick.waits <= 4


def test_the_rows_of_a_page_are_fetched_together(cold):
    query = AccountQuery("w7", limit=60)

    page = cold.quick.account_page(query, with_balances=False)

    assert encoded(page) == encoded(cold.kept.account_transfers(query))
    assert 1 <= cold.quick.waits <= 4


def test_later_queries_share_a_wait(cold):
    time, quick = cold.kept.time - 25 * 10**7, cold.quick
    wanted = [AccountQuery("w1", limit=5), *((name, time) for name in WALLETS[::30])]

    for wait in quick.replies.account_page(AccountQuery("w7", limit=60), with_balances=False):
        assert not wait.add(AccountQuery("w1", limit=-1))
        wanted = [one for one in wanted if wait.add(one)]
        quick.cache.deliver()

    waits = 0
    for name in WALLETS[::30]:
        assert encoded(quick.balance_at(name, time)) == encoded(cold.kept.balance_at(name, time))
        waits += quick.waits
    assert waits <= 3


def test_the_disk_is_asked_for_a_limited_number_of_pages_at_once(cold):
    replies = cold.quick.replies
    for name in WALLETS:
        cold.quick.balance_at(name, TIME_MAX)
    queries = [replies.account_page(AccountQuery(name, limit=60), with_balances=False) for name in WALLETS[:10]]

    for query in queries:
        cold.quick.cache.evict()
        next(query, None)

    assert DISK_READS_MAX <= replies._disk_reads < DISK_READS_MAX + len(queries)
    queries.clear()
    del query
    assert replies._disk_reads == 0


def test_a_reply_shows_the_ledger_after_its_last_wait(cold):
    ids = ["t00100", "late"]
    slices = cold.quick.replies.transfers(ids, "")
    assert isinstance(next(slices), PageWait)

    cold.apply(CreateTransfers([Transfer("late", "", "", 1, flags=REVERSAL, target_id="t11000")]))

    assert cold.kept.lookup_transfers(["late"]) != [None]
    assert encoded(cold.quick.finish(slices)) == looked_up(cold, ids)


def test_a_query_whose_pages_are_always_evicted_again_is_left_to_the_general_path(cold):
    slices = cold.quick.replies.transfers([f"t{number:05}" for number in range(0, 9000, 150)], "")

    assert cold.quick.finish(slices, after_wait=cold.quick.cache.evict) is None
    assert cold.quick.waits == ATTEMPTS_MAX


def test_a_read_that_fails_is_left_to_the_path_that_repairs_the_file(cold, tmp_path):
    query, path = AccountQuery("w7", limit=60), tmp_path / cold.archive.derived[0]
    whole = path.read_bytes()
    os.truncate(path, PAGE_BYTES)

    assert cold.quick.account_page(query, with_balances=False) is None
    assert cold.quick.waits == 1
    page = cold.ledger.queries.account_reply(query, with_balances=False)
    assert encoded(page) == encoded(cold.kept.account_transfers(query))
    assert path.read_bytes() == whole


def test_it_opens_no_file(story):
    story.node.archive.close()

    assert old_replies(story) == [None] * 4
    assert not story.node.archive.opened


def test_a_missing_segment_does_not_count_as_empty(story):
    archive = story.node.archive
    archive.sealed.missing = MissingSegments({0: decode_summary(archive.summaries.encoded[0])})
    archive._forget(0)

    assert old_replies(story) == [None] * 4


def test_a_long_reply_is_left_to_the_path_that_works_in_slices(node):
    node.apply(CreateAccounts([Account(name, "EUR") for name in "ab"]))
    metadata = {f"k{number}": "v" * 255 for number in range(16)}
    node.apply(CreateTransfers([Transfer(f"t{number}", "a", "b", 1, metadata=metadata) for number in range(100)]))

    assert node.quick.account_page(AccountQuery("a", limit=20), with_balances=False) is not None
    assert node.quick.account_page(AccountQuery("a", limit=100), with_balances=False) is None


@pytest.mark.parametrize("section", ["rows", "directory", "heads", "long_texts"])
def test_a_flipped_bit_is_left_to_the_path_that_repairs_it(story, section, tmp_path):
    node, query = story.node, AccountQuery("a")
    lookup, path = node.archive.lookup(0), tmp_path / node.archive.derived[0]
    whole, offset = path.read_bytes(), (lookup._start + lookup.header.sections[section].start) // CONTENT_BYTES
    first = node.kept.tables.histories.rows[0][0] - node.archive.sealed.firsts[0]
    at = offset * PAGE_BYTES + first * lookup.header.row_bytes * (section == "rows")
    with path.open("r+b") as file:
        os.pwrite(file.fileno(), bytes([whole[at] ^ 1]), at)

    assert node.quick.account_page(query, with_balances=False) is None
    page = node.ledger.queries.account_reply(query, with_balances=False)
    assert encoded(page) == encoded(node.kept.account_transfers(query))
    assert path.read_bytes() == whole


def garble_run(dice, run, path, whole):
    """Changes some bytes of an index file's B-tree, and gives the pages right checksums."""
    path.write_bytes(whole)
    data = bytearray(PagedFile(run._open().file).pages(0, len(whole) // PAGE_BYTES))
    for first, count in run.layout.levels:
        for start, width in dice.choices(((0, 8), (8 * 341, 4)), k=dice.choice((1, 10))):
            data[first * CONTENT_BYTES + start + dice.randrange(width * min(count, 341))] = dice.choice((0, 1, 255))
    path.write_bytes(b"".join(PagedContent(bytes(data))))
    run.close()
    run._open()


@pytest.mark.long
def test_no_file_makes_it_read_out_of_bounds(story, tmp_path):
    """`make sanitize` sees those reads that do not crash."""
    dice, archive, quick, outcomes = story.dice, story.node.archive, story.node.quick, Counter()
    runs = {one: (tmp_path / one.name).read_bytes() for index in archive.indexes for one in index.runs}
    for _ in range(600):
        number, one = dice.randrange(archive.segments), dice.choice([*runs])
        garble_run(dice, one, tmp_path / one.name, runs[one])
        with closing(archive.disk.open(next(archive.derived_of(number)))) as file:
            intact, archive.opened[number] = archive.opened[number], garbled(dice, file, tmp_path)
        try:
            query = AccountQuery(dice.choice(NAMES), newest_first=dice.random() < 0.5, limit=256)
            outcomes[quick.account_page(query, with_balances=False) is None] += 1
            outcomes[quick.balance_at("a", dice.choice(story.times[2:])) is None] += 1
            outcomes.update(quick.transfers([made.id], "") is None for made in dice.sample(story.made, 5))
        except (UnicodeDecodeError, DecodeError):
            outcomes["undecodable"] += 1
        archive._forget(number)
        archive.opened[number] = intact
        (tmp_path / one.name).write_bytes(runs[one])
        one.close()
        one._open()

    assert min(outcomes[True], outcomes[False]) > 300


@pytest.mark.long
def test_a_row_costs_one_read_at_any_age(tmp_path):
    """A query also reads a block of each segment's directory, unless that is cached, and a leaf of an index."""
    dice, names, ids, times = Random(1), [f"a{number}" for number in range(200)], [], []
    with closing(Archive.open(RealDisk(tmp_path), "pay-1", PLAIN)) as archive:
        archive.open_max = 200
        node = Node(archive, WindowSizes(250, 250))
        node.apply(CreateAccounts([Account(name, "EUR") for name in names]))
        for segments in (12, 40, 160):
            while archive.segments < segments:
                ids += (made := [f"order-{len(ids) + number:07d}" for number in range(250)])
                details = {"reference": "rent", "metadata": {"shop": "17"}}
                node.apply(
                    CreateTransfers([Transfer(id_, *dice.sample(names, 2), 1, **details) for id_ in made], "shop")
                )
                times.append(node.kept.time)
                node.seal()
            node.apply(CreateTransfers([]))
            node.open_files()
            for age in (9, segments // 2, segments - 2):
                check_reads(node, dice.choice(names), ids[250 * age], times[age])
        assert node.quick.replies.reads > 1000


def check_reads(node, name, id_, time):
    def reads_of(ask):
        # The first call reads what a node keeps in memory. The others push its rows and leaves out of the cache.
        assert ask() is not None
        for other in range(0, 200, 10):
            node.quick.account_page(AccountQuery(f"a{other}", limit=60), with_balances=True)
        assert ask() is not None
        return node.quick.reads

    for query, searches in ((AccountQuery(name, newest_first=True), 0), (AccountQuery(name, time_from=time // 2), 1)):
        query = structs.replace(query, limit=20)
        assert reads_of(lambda query=query: node.quick.account_page(query, with_balances=False)) <= 22 + searches
    assert reads_of(lambda: node.quick.balance_at(name, time)) <= 2
    assert reads_of(lambda: node.quick.transfers([id_], "")) <= 2 + len(node.archive.index.runs)


def test_a_long_search_for_the_end_of_a_hold_is_left_to_the_path_that_works_in_slices(node):
    node.apply(CreateAccounts([Account(name, "EUR") for name in "ab"]))
    node.apply(CreateTransfers([Transfer("early", "a", "b", 1, flags=PENDING)]))
    for first in range(0, 18_000, 6000):
        node.apply(CreateTransfers([Transfer(f"t{first + number}", "a", "b", 1) for number in range(6000)]))
    node.apply(CreateTransfers([Transfer("late", "a", "b", 1, flags=PENDING)]))
    node.apply(
        CreateTransfers([Transfer(f"v{id_}", "", "", 1, flags=VOID, target_id=id_) for id_ in ("early", "late")])
    )

    assert encoded(node.quick.transfers(["late"], "")) == looked_up(node, ["late"])
    assert node.quick.transfers(["early"], "") is None


def test_an_account_has_no_row_before_its_first_whether_or_not_anything_is_sealed(node):
    node.apply(CreateAccounts([Account(name, "EUR") for name in "ab"]))
    opened = node.kept.time
    node.apply(CreateTransfers([Transfer(f"t{number}", "a", "b", 1) for number in range(50)]))

    for prepare in (lambda: None, node.seal):
        prepare()
        node.open_files()

        assert encoded(node.quick.balance_at("a", opened)) == encoded(node.kept.balance_at("a", opened))


def test_a_long_page_of_a_columnar_file_is_left_to_the_general_path(node):
    choose_layout(node.archive, is_columnar=True)
    node.apply(CreateAccounts([Account(name, "EUR") for name in "ab"]))
    node.apply(CreateTransfers([Transfer(f"t{number}", "a", "b", 1) for number in range(50)]))
    node.seal()
    node.open_files()

    short, long = (node.quick.account_page(AccountQuery("a", limit=n), with_balances=False) for n in (100, 101))

    assert encoded(short) == encoded(node.kept.account_transfers(AccountQuery("a")))
    assert long is None


@pytest.mark.parametrize(("refunds", "is_quick"), [(8, True), (9, False)])
def test_an_old_payment_with_many_refunds_is_left_to_the_general_path(node, refunds, is_quick):
    node.apply(CreateAccounts([Account(name, "EUR") for name in "ab"]))
    back = [Transfer.refund(f"r{number}", "paid", 1) for number in range(refunds)]
    others = [Transfer(f"t{number}", "a", "b", 1) for number in range(50)]
    node.apply(CreateTransfers([Transfer("paid", "a", "b", 99), *back, *others]))
    node.seal()
    node.apply(CreateTransfers([]))
    node.open_files()

    assert encoded(node.ledger.lookup_transfers(["paid"])) == encoded(node.kept.lookup_transfers(["paid"]))
    assert encoded(node.quick.transfers(["paid"], "")) == (looked_up(node, ["paid"]) if is_quick else encoded(None))


def test_a_hold_whose_deadline_could_overflow_is_left_to_python(node):
    node.apply(CreateAccounts([Account(name, "EUR") for name in "ab"]), step=2**62)
    node.apply(CreateTransfers([Transfer("hold", "a", "b", 1, flags=PENDING, timeout_s=1)]))

    assert node.kept.lookup_transfers(["hold"]) != [None]
    assert node.quick.transfers(["hold"], "") is None


def test_a_limited_callers_lookup_of_a_payment_file_is_left_to_python(node):
    node.apply(CreateAccounts([Account(name, "EUR") for name in ("a", FILES_ACCOUNT)]))
    node.apply(CreateTransfers([Transfer("file", FILES_ACCOUNT, "a", 1)]))

    assert encoded(node.quick.transfers(["file"], "")) == looked_up(node, ["file"])
    assert node.quick.transfers(["file"], "a") is None


def test_the_refunds_of_an_old_payment_are_known_before_version_4_too(node):
    others = [Transfer(f"t{number}", "a", "b", 1) for number in range(50)]
    node.apply(CreateAccounts([Account(name, "EUR") for name in "ab"]), version=3)
    node.apply(CreateTransfers([Transfer("paid", "a", "b", 9), Transfer.refund("r", "paid", 4), *others]), version=3)
    node.seal()
    node.apply(CreateTransfers([]), version=3)
    node.open_files()

    assert node.ledger.lookup_transfers(["paid"])[0].refunded == 4
    assert encoded(node.quick.transfers(["paid"], "")) == looked_up(node, ["paid"])
