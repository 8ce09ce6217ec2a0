from contextlib import closing

import pytest

from tests.campaigns.procedures.machines import Machines
from tests.campaigns.runbook.deployment import Receiver


@pytest.fixture
def machines(full_drill, loopback_addresses, tmp_path):
    with closing(Machines(tmp_path)) as made:
        yield made


@pytest.fixture
def make_target(tmp_path):
    """Creates a folder that every machine has mounted, and returns its URL."""

    def make(name="target"):
        (tmp_path / name).mkdir()
        return (tmp_path / name).as_uri()

    return make


@pytest.fixture
def receiver():
    """A receiver of webhooks. Set its `secret` once `init` has made one."""
    with Receiver() as made:
        yield made
        made.shutdown()
