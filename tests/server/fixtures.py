"""Fixtures that run real nodes inside the test's process. tests/conftest.py loads them for all tests."""

import contextlib
from collections.abc import AsyncIterator, Callable
from pathlib import Path

import pytest

from raftpay.config import ClusterConfig, parse
from tests.server.cluster import Cluster, cluster_text


@pytest.fixture
def make_config(in_process_nodes, tmp_path: Path) -> Callable[..., ClusterConfig]:
    """A configuration of three nodes with small files; settings: TOML such as "[limits]\\nconnections_max = 2\\n"."""

    def make(settings: str = "") -> ClusterConfig:
        text = cluster_text(settings)
        if "[journal]" not in settings:
            text += "[journal]\nsegment_bytes = 16777216\nreserve_bytes = 1048576\n"
        if "[raft]" not in settings:
            text += "[raft]\nheartbeat_s = 0.03\n"
        return parse(text, tmp_path / "cluster.toml")

    return make


@pytest.fixture
def run_cluster(
    make_config: Callable[..., ClusterConfig],
) -> Callable[..., contextlib.AbstractAsyncContextManager[Cluster]]:
    """`async with run_cluster(settings) as cluster`: three nodes, all closed at the end."""

    @contextlib.asynccontextmanager
    async def run(settings: str = "", *, start: bool = True) -> AsyncIterator[Cluster]:
        cluster = Cluster(make_config(settings))
        try:
            if start:
                await cluster.start()
            yield cluster
        finally:
            await cluster.close()

    return run


@pytest.fixture
def target(tmp_path: Path) -> Path:
    """An empty folder for a backup."""
    folder = tmp_path / "target"
    folder.mkdir()
    return folder
