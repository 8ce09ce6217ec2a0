import pytest

from raftpay import Client
from tests.cli.payments.commands import this_cluster  # noqa: F401  a fixture
from tests.gateway.conftest import web  # noqa: F401  a fixture


@pytest.fixture(scope="module")
def client(cluster):
    with Client(cluster.addresses, deadline_s=60) as connected:
        yield connected
