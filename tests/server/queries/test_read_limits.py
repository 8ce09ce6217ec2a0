"""The limits on waiting reads, and the order in which those of one round are answered, on a simulated clock."""

from dataclasses import replace

import pytest

from raftpay.core.ledger.slices import as_disk_job
from raftpay.errors import NotLeaderError
from raftpay.server.load.payment_priority import COSTLY_S, SLICE_S
from raftpay.server.load.query_scheduler import HEAVY_MAX, SHORT_BYTES_MAX, PendingQuery
from tests.harness.tables import case, table
from tests.server.fake_connections import GREEDY, MODEST, Collected
from tests.server.lone_service import CONFIG, LoneService, Sent

WAITING_MAX = 10
ROUND_S = 0.01


class Readers(LoneService):
    """`begun` has the name of each read whose first step has run."""

    def __init__(self, node):
        super().__init__(node, {"limits": replace(CONFIG.limits, queue_requests_max=WAITING_MAX)})
        node.raft.majority_s = ROUND_S
        self.begun = []

    def read(self, connection, name="", *, takes_s=0, then=(), size_bytes=0, is_heavy=False):
        def steps():
            self.begun.append(name)
            self.node.loop.spend(takes_s)
            yield from then
            call.answer(name)

        call = Sent(connection, 1, size_bytes)
        self.reads.submit(PendingQuery(call, steps(), is_heavy))
        return call

    def flood(self, count, **options):
        """Send this many reads on one connection, and return those that are taken."""
        connection = Collected(GREEDY)
        connection.in_flight = 2
        calls = [self.read(connection, **options) for _ in range(count)]
        return [call for call in calls if call.is_open]


@pytest.mark.parametrize("size_bytes", [0, SHORT_BYTES_MAX + 1])
def test_the_limit_counts_the_reads_of_this_round_and_of_the_next(node, size_bytes):
    readers = Readers(node)
    readers.flood(3)
    node.run_s(ROUND_S / 2)
    readers.flood(1, size_bytes=size_bytes)

    assert len(readers.flood(WAITING_MAX)) == WAITING_MAX - 4


def test_a_caller_that_has_filled_the_limit_leaves_others_their_share(node):
    readers = Readers(node)
    readers.flood(2 * WAITING_MAX)
    modest = Collected(MODEST)
    modest.in_flight = 2

    assert sum(readers.read(modest).is_open for _ in range(WAITING_MAX)) == WAITING_MAX // 2


def test_a_read_that_goes_on_after_its_first_turn_counts_towards_the_limit(node):
    def flood_in_second_turn():
        yield
        taken.extend(readers.flood(WAITING_MAX))

    taken = []
    readers = Readers(node)
    readers.read(Collected(GREEDY), then=flood_in_second_turn())

    node.run_s(1)

    assert len(taken) == WAITING_MAX - 1


@pytest.mark.parametrize("error", [None, NotLeaderError(None)])
@pytest.mark.parametrize("count", [1, 2 * WAITING_MAX])
def test_reads_that_have_ended_leave_all_the_room(node, count, error):
    readers = Readers(node)
    node.raft.error = error
    calls = readers.flood(count)
    node.run_s(1)

    assert not any(call.is_open for call in calls)
    assert len(readers.flood(2 * WAITING_MAX)) == WAITING_MAX


@table(
    "before, sent_several, waits",
    {
        "a lone reader": case(before=1, sent_several=False, waits=False),
        "a reader that has sent several requests": case(before=1, sent_several=True, waits=True),
        "two readers": case(before=2, sent_several=False, waits=True),
    },
)
def test_only_a_lone_reader_does_not_wait_for_others_to_join_its_round(node, before, sent_several, waits):
    readers = Readers(node)
    readers.flood(before)
    node.run_s(1)
    connection = Collected()
    connection.sent_several = sent_several

    call = readers.read(connection)

    assert readers.reads.round_count == (1 if waits else 2)
    node.run_s(1)
    call.assert_is("ok")


def test_callers_take_turns_once_a_round_has_used_up_a_slice(node):
    readers = Readers(node)
    for _ in range(8):
        readers.read(Collected(GREEDY), "greedy", takes_s=0.6 * SLICE_S)
    readers.read(Collected(MODEST), "modest")

    node.run_s(1)

    assert readers.begun.index("modest") == 3


def test_a_new_round_does_not_pass_reads_that_wait_for_their_turn(node):
    readers = Readers(node)
    for _ in range(8):
        readers.read(Collected(GREEDY), "early", takes_s=ROUND_S / 2)
    node.run_s(ROUND_S / 2)
    readers.read(Collected(GREEDY), "late")

    node.run_s(1)

    assert readers.begun == ["early"] * 8 + ["late"]


def test_a_read_does_not_pass_one_of_its_connection_that_waits_for_the_disk(node):
    readers = Readers(node)
    connection = Collected()
    readers.read(connection, "cold", then=as_disk_job(int))
    readers.read(connection, "warm")

    node.run_s(1)

    assert [bytes(message.result)[1:] for message in connection.messages()] == [b"cold", b"warm"]


def test_only_a_few_heavy_reads_of_a_round_begin_at_once(node):
    def note_count():
        yield from as_disk_job(int)
        counts.append(len(readers.begun))

    counts = []
    readers = Readers(node)
    for _ in range(2 * HEAVY_MAX):
        readers.read(Collected(), then=note_count(), is_heavy=True)

    node.run_s(1)

    assert counts[0] == HEAVY_MAX


def test_a_connection_rests_after_a_costly_first_turn(node):
    readers = Readers(node)
    connection = Collected()
    node.pay()
    readers.read(connection, takes_s=20 * COSTLY_S)
    node.run_s(ROUND_S + 21 * COSTLY_S)

    call = readers.read(connection)

    node.run_s(5 * ROUND_S)
    assert call.is_open
    node.run_s(1)
    call.assert_is("ok")
