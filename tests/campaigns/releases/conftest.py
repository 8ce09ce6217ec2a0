"""The code of old releases, unpacked once."""

import functools
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.releases.table import Code, Nodes, Release, unpack


@pytest.fixture(scope="session")
def code_of(earlier_releases, tmp_path_factory: pytest.TempPathFactory) -> Callable[[Release], Code]:
    return functools.cache(lambda release: unpack(release, tmp_path_factory.mktemp(release.commit)))


@pytest.fixture
def make_nodes(processes, tmp_path: Path) -> Iterator[Callable[..., Nodes]]:
    """make_nodes(NAME, settings): a cluster in that folder, which is killed after the test."""
    made: list[Nodes] = []

    def make(name: str, settings: str = "") -> Nodes:
        made.append(Nodes(tmp_path / name, settings))
        return made[-1]

    yield make
    for nodes in made:
        nodes.kill_all()
