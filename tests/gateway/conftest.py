import itertools

import pytest

from bench.cluster import loaded_cluster
from raftpay import Client
from raftpay.gateway.gateway import GatewayOptions
from tests.conftest import QUICK
from tests.gateway.web import in_thread

_numbers = itertools.count()


@pytest.fixture(scope="module")
def web(cluster):
    with in_thread(GatewayOptions(cluster.addresses)) as http:
        yield http


@pytest.fixture
def accounts(web):
    """Two new accounts in EUR: one without a limit, and one that cannot be overdrawn."""
    number = next(_numbers)
    web.make(f"/v1/accounts/bank{number}", currency="EUR")
    web.make(f"/v1/accounts/ann{number}", currency="EUR", overdraft_limit="0")
    return f"bank{number}", f"ann{number}"


@pytest.fixture(scope="module")
def secure_cluster(processes, tmp_path_factory):
    with loaded_cluster(tmp_path_factory.mktemp("secure") / "data", settings=f"{QUICK}[tls]\n", accounts=2) as cluster:
        yield cluster
        cluster.kill_all()


@pytest.fixture
def admin(secure_cluster):
    with Client(secure_cluster.addresses, certificate=secure_cluster.config.certificate) as client:
        yield client


@pytest.fixture
def proxies_allowed(monkeypatch):
    """A gateway without tokens serves proxies and HTTP/1.0, as one with tokens does."""
    monkeypatch.setattr("raftpay.gateway.authentication._check_no_proxy", lambda _: None)
