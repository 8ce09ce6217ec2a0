"""Both kinds of stores keep the one promise that everything rests on: an object is created once, by one."""

import os
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from raftpay.errors import ConfigError, StorageError
from raftpay.recovery.store import FolderStore, Store, check_put_new, left_over, open_store


@pytest.fixture(params=["folder", "s3"])
def store(request: pytest.FixtureRequest, tmp_path: Path) -> Store:
    return open_store(tmp_path.as_uri() if request.param == "folder" else request.getfixturevalue("bucket"))


def test_an_object_is_never_replaced(store: Store) -> None:
    assert (store.has("log/1"), store.get("log/1"), store.list("log")) == (False, None, {})

    assert (store.put_new("log/1", b"first"), store.put_new("log/1", b"again")) == (True, False)
    assert store.put_new("log/0", b"")

    assert (store.has("log/1"), store.get("log/1"), store.get("log/0")) == (True, b"first", b"")
    assert list(store.list("log").items()) == [("0", 0), ("1", 5)]
    assert list(store.list("log", after="0")) == ["1"]
    store.remove("log/1")
    store.remove("log/1")
    assert store.list("log") == {"0": 0}


def test_a_listing_has_all_depths_in_the_order_of_s3(store: Store) -> None:
    names = ["0", "1-a", "1.a", "1/1/a", "1/1/b", "1/2/a", "10/1/a", "1a", "2/1/a"]
    for name in reversed(names):
        store.put_new(f"log/{name}", b"x")
    store.put_new("log2/0", b"")

    for after in ("", "1", "1/", "1/1", "1/1/a", "1/1/b", "1/3", "10/", "2/1/a"):
        for limit in (None, 1, 2, 20):
            assert list(store.list("log", after=after, limit=limit)) == [name for name in names if name > after][:limit]


def test_a_limited_listing_reads_only_the_folders_on_its_way(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for number in range(1000):
        file = tmp_path.joinpath("log", *f"{number:03d}")
        file.parent.mkdir(parents=True, exist_ok=True)
        file.touch()
    (tmp_path / "log/5/0/0").unlink()
    read, scandir = list[str](), os.scandir
    monkeypatch.setattr(os, "scandir", lambda path: read.append(path) or scandir(path))  # type: ignore[func-returns-value]

    assert list(FolderStore(tmp_path).list("log", after="4/9/8", limit=2)) == ["4/9/9", "5/0/1"]
    assert [os.path.relpath(path, tmp_path) for path in read] == ["log", "log/4", "log/4/9", "log/5", "log/5/0"]


def test_empty_subfolders_are_removed_and_a_writer_makes_them_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store, link = FolderStore(tmp_path), os.link
    store.put_new("log/1/1/old", b"")

    def link_after_expiry(source: Path, target: Path) -> None:
        monkeypatch.setattr(os, "link", link)
        store.remove("log/1/1/old")
        assert os.listdir(tmp_path / "log") == []
        link(source, target)

    monkeypatch.setattr(os, "link", link_after_expiry)

    assert store.put_new("log/1/1/new", b"new")
    assert store.list("log") == {"1/1/new": 3}


def test_of_many_writers_one_creates_an_object(store: Store) -> None:
    check_put_new(store)
    with ThreadPoolExecutor(8) as writers:
        for name in map(str, range(5)):
            created = list(writers.map(lambda writer: store.put_new(f"epoch/{name}", b"%d" % writer), range(8)))  # noqa: B023

            assert created.count(True) == 1
            assert store.get(f"epoch/{name}") == b"%d" % created.index(True)


def test_a_new_object_is_found_though_an_nfs_client_remembers_that_it_was_missing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    missing, read, open_ = set[Path](), Path.read_bytes, os.open

    def read_cached(path: Path) -> bytes:
        if not missing & {path, path.parent}:
            try:
                return read(path)
            except FileNotFoundError:
                missing.add(path if path.parent.exists() else path.parent)
        raise FileNotFoundError(path)

    def open_folder(folder: Path, flags: int) -> int:
        """Then the client asks the server."""
        if folder in missing:
            raise FileNotFoundError(folder)
        missing.difference_update([path for path in missing if path.parent == folder])
        return open_(folder, flags)

    leaders = FolderStore(tmp_path)
    monkeypatch.setattr(Path, "read_bytes", read_cached)
    for name in ("end/heir", "end/another"):
        with monkeypatch.context() as patched:
            patched.setattr(os, "open", open_folder)
            assert leaders.get(name) is None
        FolderStore(tmp_path).put_new(name, b"7")
        with monkeypatch.context() as patched:
            patched.setattr(os, "open", open_folder)
            assert leaders.get(name) == b"7"


class Replacing(FolderStore):
    """A store that ignores whether an object exists."""

    def put_new(self, name: str, data: bytes) -> bool:
        self.remove(name)
        super().put_new(name, data)
        return True


def test_a_store_that_replaces_objects_is_refused(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="5 of 5 writers of one object were told that they had created it"):
        check_put_new(Replacing(tmp_path))


def test_what_a_killed_writer_left_is_found_a_day_later(tmp_path: Path) -> None:
    store, now_ns, day_ns = FolderStore(tmp_path), time.time_ns(), 86_400 * 10**9
    store.put_new(f"parts/{now_ns}-1", b"half")

    assert left_over(store, now_ns + day_ns) == []
    assert left_over(store, now_ns + day_ns + 1) == [f"parts/{now_ns}-1"]


def test_a_place_that_cannot_be_used_is_named(tmp_path: Path, bucket: str, monkeypatch: pytest.MonkeyPatch) -> None:
    expected = "expected file:///FOLDER with the whole path, or s3://BUCKET/PREFIX"
    for url, complaint in (
        ("/mnt/backup", expected),
        ("s3:///backup", expected),
        ((tmp_path / "unmounted").as_uri(), "mount it"),
    ):
        with pytest.raises(ConfigError, match=complaint):
            open_store(url)

    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "wrong")
    with pytest.raises(StorageError, match=f"writing log/1 in {bucket}: .*403 Forbidden"):
        open_store(bucket).put_new("log/1", b"")
    monkeypatch.delenv("AWS_ALLOW_HTTP")
    with pytest.raises(StorageError, match="set AWS_ALLOW_HTTP=true if you trust the network"):
        open_store(bucket).has("log/1")


def test_an_object_that_expires_during_a_listing_hides_no_other(tmp_path: Path) -> None:
    store = open_store(tmp_path.as_uri())
    store.put_new("log/2", b"two")
    # Like it, this is listed and then not found.
    (tmp_path / "log" / "1").symlink_to("gone")

    assert store.list("log") == {"2": 3}
