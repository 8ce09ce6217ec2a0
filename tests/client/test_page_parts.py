"""The client joins the parts in which a node sends a page of events."""

import pytest

from raftpay import AsyncClient
from raftpay.model import Change
from raftpay.model.change_feed import PackedPage
from raftpay.model.protocol import Welcome
from tests.client.peer import answer_with, peers, refuse

pytestmark = pytest.mark.medium


@pytest.fixture
async def node():
    async with peers() as (peer,):
        yield peer


def part(sequence, *, is_cut):
    cursor = f"7-{sequence}-0"
    event = Change(sequence, cursor, "transfer.made", 1, "", is_linked=is_cut)
    return answer_with(PackedPage([event], cursor, is_end=False, is_cut=is_cut))


async def read_page(node, *script, cuts_chains=True):
    """Return the sequence numbers of the page, and the cursor and part of each request."""
    node.epoch = Welcome(cuts_chains=cuts_chains)
    node.usual = lambda arrival: (next(replies) if arrival.method == "packed_changes" else refuse("forbidden"))(arrival)
    replies = iter(script)
    async with AsyncClient([node.address]) as client:
        page = await client.changes_page("7-0-0", rewinds=True)
    asked = [(sent.params[0], *sent.params[5:]) for sent in node.arrivals if sent.method == "packed_changes"]
    return [event.sequence for event in page.items], asked


async def test_a_caller_gets_all_parts_as_one_page(node):
    sequences, asked = await read_page(node, part(1, is_cut=True), part(2, is_cut=True), part(3, is_cut=False))

    assert sequences == [1, 2, 3]
    assert asked == [("7-0-0", "first"), ("7-1-0", "rest"), ("7-2-0", "rest")]


async def test_after_a_loss_between_two_parts_the_page_begins_again_at_the_callers_cursor(node):
    lost = refuse("invalid/cursor/7-1-0/1")

    sequences, asked = await read_page(node, part(2, is_cut=True), lost, part(1, is_cut=False))

    assert sequences == [1]
    assert asked[-1] == ("7-0-0", "first")


async def test_a_node_of_the_last_release_is_not_asked_for_a_part(node):
    assert await read_page(node, part(1, is_cut=False), cuts_chains=False) == ([1], [("7-0-0",)])
