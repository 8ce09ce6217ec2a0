"""Fixtures for the tests of direct calls."""

import pytest

from raftpay import Client
from raftpay.client.blocking import lender, loan
from tests.client.background import LIMIT_S, background, loan_of, node_context
from tests.client.peer import answer_with


@pytest.fixture(params=["plain", "tls"])
def lent(request, tmp_path, set_timer):
    """A node, and a client whose next call is direct. That call waits for its response, however busy the machine is."""
    set_timer(loan, "SUSPICION_S", LIMIT_S)
    set_timer(lender, "SHARED_S", 0)
    tls = certificate = None
    if request.param == "tls":
        tls = node_context(tmp_path)
        certificate = tmp_path / "client-till.crt"
    with background(tls) as peer, Client([peer.node.address], certificate=certificate) as client:
        peer.node.script.append(answer_with([None]))
        client.lookup_accounts(["a"])
        peer.node.arrivals.clear()
        assert loan_of(client) is not None
        yield peer, client
