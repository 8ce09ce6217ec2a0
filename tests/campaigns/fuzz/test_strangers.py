"""Whatever strangers say, the worst that comes of it is the end of their connections. `make fuzz` tries millions."""

from collections.abc import Iterator

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.campaigns.fuzz.ports import Ports


@pytest.fixture(scope="module")
def ports(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Ports]:
    ports = Ports(tmp_path_factory.mktemp("tls"))
    yield ports
    ports.close()


@pytest.mark.long
@settings(max_examples=500)
@given(data=st.data())
def test_no_stranger_achieves_anything(ports: Ports, data: st.DataObject) -> None:
    """With noise, or with the right words of which some bytes are others."""
    stranger = data.draw(st.sampled_from(sorted(ports.seeds)))
    said = bytearray(ports.seeds[stranger])
    for place in data.draw(st.lists(st.integers(0, len(said) - 1), max_size=4)):
        said[place] = data.draw(st.integers(0, 255))
    noise = data.draw(st.binary(max_size=200))

    for words in (said, said + noise, noise):
        getattr(ports, stranger)(bytes(words))
