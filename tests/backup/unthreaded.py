"""A module imports this fixture if its tests read many small objects, and none of them is about threads."""

import pytest

from raftpay.backup.stores.threads import sequential_mode


@pytest.fixture(autouse=True)
def without_threads():
    with sequential_mode():
        yield
