import pytest

from raftpay import Client
from tests.gateway.conftest import web  # noqa: F401  a fixture


@pytest.fixture(scope="module")
def client(cluster):
    with Client(cluster.addresses, deadline_s=60) as connected:
        yield connected


@pytest.fixture(autouse=True)
def _commands_find_the_cluster(this_cluster):
    """Every test here may run a command."""
