"""The continuous backup must not keep a node from answering, nor from ending."""

import asyncio
import itertools
import socket
import threading
from pathlib import Path
from types import SimpleNamespace

import pytest

from raftpay.backup.environment import REAL_ENVIRONMENT
from raftpay.backup.history_source import BackupSource
from raftpay.backup.worker import CallTimes, TimedWorker
from raftpay.client import Client
from raftpay.errors import StorageError
from raftpay.local.cluster import LocalCluster
from raftpay.local.ports import LOOPBACK
from raftpay.storage.background import StepThread
from raftpay.storage.disk import RealDisk
from raftpay.storage.snapshots import StateFile
from tests.conftest import QUICK

ASKED_TIMEOUT_S = 60


def test_a_node_answers_and_ends_while_its_backup_target_hangs(
    processes, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It takes connections, and then never answers."""
    with socket.create_server((LOOPBACK, 0)) as silent:
        silent.settimeout(ASKED_TIMEOUT_S)
        endpoint = f"http://{LOOPBACK}:{silent.getsockname()[1]}"
        monkeypatch.setenv("AWS_ENDPOINT_URL", endpoint)
        with LocalCluster(tmp_path / "data", settings=f'{QUICK}[backup]\ntarget = "s3://bucket"\n') as cluster:
            cluster.wait_ready()
            asked, _ = silent.accept()
            with asked, Client(cluster.addresses) as client:
                assert client.lookup_accounts(["alice"]) == [None]

                killed = cluster.stop()

    assert killed == []


def test_a_download_of_history_that_hangs_is_given_up_and_a_slow_one_ends_at_a_later_attempt(tmp_path, monkeypatch):
    """The fetcher can ask a peer only once the backup's attempt has ended."""
    monkeypatch.setattr("raftpay.backup.history_source._PATIENCE_S", 0.05)
    monkeypatch.setattr(BackupSource, "_download", lambda *_: threading.Event().wait(0.3) or b"content")

    async def fetch_until_it_works() -> list:
        source = BackupSource(SimpleNamespace(disk=RealDisk(tmp_path)), REAL_ENVIRONMENT, tmp_path.as_uri(), None)
        outcomes = []
        while b"content" not in outcomes and len(outcomes) < 12:
            try:
                outcomes.append(await source.fetch(StateFile("archive/one", 7, bytes(32))))
            except StorageError as error:
                outcomes.append(str(error))
        await source.stop()
        return outcomes

    outcomes = asyncio.run(fetch_until_it_works())

    assert outcomes[0].startswith("it has not answered within")
    assert outcomes[-1] == b"content"


@pytest.mark.parametrize(("size_bytes", "is_repeated"), [(0, True), (1 << 20, False)])
def test_a_large_upload_gets_more_time_before_it_is_repeated(monkeypatch, size_bytes, is_repeated):
    monkeypatch.setattr("raftpay.backup.worker._PATIENCE_S", 0.01)
    attempts = []

    def upload() -> None:
        attempts.append(threading.current_thread())
        threading.Event().wait(0.3)

    async def run() -> None:
        worker = TimedWorker(None, StepThread, CallTimes())
        await worker.run(upload, size_bytes=size_bytes)
        await worker.stop()

    asyncio.run(run())

    assert (len(attempts) > 1) == is_repeated


def test_a_call_does_not_wait_for_the_needless_repeat_of_the_one_before(monkeypatch):
    monkeypatch.setattr("raftpay.backup.worker._PATIENCE_S", 0.01)
    turns, is_repeated, is_over = itertools.count(), threading.Event(), threading.Event()

    def slow() -> None:
        if next(turns):
            is_repeated.set()
            is_over.wait(60)
        is_repeated.wait(60)

    async def run() -> str:
        worker = TimedWorker(None, StepThread, CallTimes())
        await worker.run(slow)
        monkeypatch.setattr("raftpay.backup.worker._PATIENCE_S", 3600.0)
        try:
            return await asyncio.wait_for(worker.run(lambda: "done"), 10)
        finally:
            is_over.set()
            await worker.stop()

    assert asyncio.run(run()) == "done"


@pytest.mark.parametrize(("hung_s_max", "expected"), [(120.0, "stored"), (0.0, "429")])
def test_a_repeat_fails_a_call_only_once_the_first_attempt_must_be_lost(monkeypatch, hung_s_max, expected):
    monkeypatch.setattr("raftpay.backup.worker._PATIENCE_S", 0.02)
    monkeypatch.setattr("raftpay.backup.worker._HUNG_S_MAX", hung_s_max)
    turns = itertools.count()
    may_end = threading.Event()

    def write() -> str:
        turn = next(turns)
        if turn == 3:
            may_end.set()
        if turn:
            raise StorageError("429")
        may_end.wait(60)
        return "stored"

    async def run() -> str:
        worker = TimedWorker(None, StepThread, CallTimes())
        try:
            return await worker.run(write)
        except StorageError as error:
            return str(error)
        finally:
            may_end.set()
            await worker.stop()

    assert asyncio.run(run()) == expected
