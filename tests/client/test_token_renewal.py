"""A client whose token file has changed uses the new token before it gives up."""

import asyncio
from types import SimpleNamespace

import pytest

from raftpay import AsyncClient, Client, OutcomeUnknown, Rejected
from tests.client.background import background, node_context, transfer
from tests.client.peer import answer, answer_with, refuse, unknown_after

REFUSE_TOKEN = refuse("forbidden/token")
ACCEPT_TOKEN = answer_with("till")


@pytest.fixture(params=[Client, AsyncClient])
def worker(request, tmp_path):
    """A client that has paid with the token "old". `call` runs one of its methods to the end."""
    file = tmp_path / "till.token"
    file.write_text("old")
    with background(node_context(tmp_path)) as peer, asyncio.Runner() as runner:
        client = request.param([peer.node.address], certificate=file)

        def call(method, *arguments, **options):
            result = getattr(client, method)(*arguments, **options)
            return runner.run(result) if request.param is AsyncClient else result

        peer.node.script.append(ACCEPT_TOKEN)
        assert call("create_transfer", transfer("first"))
        yield SimpleNamespace(call=call, node=peer.node, file=file)
        call("close")


def logins(node):
    return [arrival.params[0] for arrival in node.arrivals if arrival.method == "log_in"]


def test_a_refused_payment_is_sent_again_with_each_new_token(worker):
    for token in ("second", "third"):
        worker.file.write_text(token)
        worker.node.script += [REFUSE_TOKEN, ACCEPT_TOKEN, answer]
        assert worker.call("create_transfer", transfer(token))

    assert logins(worker.node) == ["old", "second", "third"]
    assert worker.node.created == ["first", "second", "third"]


def test_so_is_a_request_for_one_node(worker):
    worker.file.write_text("new")
    worker.node.script += [REFUSE_TOKEN, ACCEPT_TOKEN, answer_with([None])]

    assert worker.call("lookup_accounts", ["a"], read="local", address=worker.node.address) == [None]


@pytest.mark.parametrize(("content", "tried"), [("old\n", ["old"]), ("", ["old"]), ("new", ["old", "new"])])
def test_a_payment_is_rejected_once_every_token_was_refused(worker, content, tried):
    worker.file.write_text(content)
    worker.node.usual = REFUSE_TOKEN

    with pytest.raises(Rejected) as raised:
        worker.call("create_transfer", transfer("t"))

    assert raised.value.code == "token"
    assert logins(worker.node) == tried


def test_a_call_in_doubt_stays_in_doubt_if_the_new_token_is_refused_too(worker):
    worker.file.write_text("new")
    worker.node.script += [unknown_after, REFUSE_TOKEN, REFUSE_TOKEN]

    with pytest.raises(OutcomeUnknown):
        worker.call("create_transfer", transfer("t"))

    assert logins(worker.node) == ["old", "new"]
