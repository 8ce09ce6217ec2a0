"""What a bucket's store concludes from a series of replies. test_s3.py and test_absence.py send real requests."""

from types import SimpleNamespace

import pytest

from raftpay.backup.stores import bucket
from raftpay.backup.stores.bucket import END_MARKER as END
from raftpay.backup.stores.bucket import BucketStore, S3ReplyError
from raftpay.errors import StorageError
from tests.lone_node import URL, not_found
from tests.tables import expecting, table

INCOMPLETE = StorageError("leaves out objects")


@table(
    "folder, existing, listings, outcome",
    {
        "it shows the marker": ("log", ["a", END], [["a", END]], ["a"]),
        "it reaches the limit": ("log", ["a", "b", "c", END], [["a", "b", "c"]], ["a", "b", "c"]),
        "it ends early once": ("log", ["a", "b", END], [["a"], ["a", "b", END]], ["a", "b"]),
        "it ends early twice": ("log", ["a", "b", END], [["a"], ["a"]], INCOMPLETE),
        "it is empty twice": ("log", ["a", END], [[], []], INCOMPLETE),
        "no marker, and two listings agree": ("log", ["a"], [["a"], ["a"]], ["a"]),
        "the second is wrongly empty": ("log", ["a"], [["a"], []], INCOMPLETE),
        "its object has expired since": ("log", [], [["a"], []], ["a"]),
        "a subfolder": ("tables/1", ["a"], [["a"]], ["a"]),
        "one that seems empty": ("tables/1", ["a"], [[], ["a"]], ["a"]),
    },
)
def test_when_a_listing_is_believed(folder, existing, listings, outcome):
    replies = iter(listings)
    requests = SimpleNamespace(
        pages=lambda *_: [{f"{folder}/{name}": 0 for name in next(replies)}],
        peek=lambda name: name.removeprefix(f"{folder}/") in existing or not_found(),
    )

    with expecting(outcome):
        assert list(BucketStore(requests, URL).list(folder, limit=3)) == outcome

    assert next(replies, None) is None


@pytest.mark.parametrize("names", ["ab", "abc", "abcde", "abcdef"])
def test_a_scan_yields_each_object_once(node, monkeypatch, names):
    monkeypatch.setattr(bucket, "PAGE_NAMES", 3)
    node.objects.update({f"log/{name}": b"" for name in (*names, END)})

    assert "".join(name for name, _ in node.backups.store.scan("log")) == names


@table(
    "status, is_repeated, if_unsure, outcome, pause_count",
    {
        "another has written it": (412, False, True, False, 0),
        "an earlier attempt may have": (412, True, True, True, 0),
        "and the caller must be sure": (412, True, False, False, 0),
        "conflicts": (409, False, True, StorageError("kept interfering"), 3),
        "no right": (403, False, True, StorageError("s3:PutObject"), 0),
    },
)
def test_whether_a_refused_upload_has_created_its_object(status, is_repeated, if_unsure, outcome, pause_count):
    def put(*_args, **_options):
        error = S3ReplyError(status)
        error.is_repeated = is_repeated
        raise error

    pauses_s = []
    store = BucketStore(SimpleNamespace(put=put, peek=lambda _name: not_found()), URL, pauses_s.append)

    with expecting(outcome):
        assert store.put_new("heir", b"", if_unsure=if_unsure) == outcome

    assert len(pauses_s) == pause_count


@table(
    "replies, outcome",
    {
        "the object exists": ([(400, "NoChecksums"), (412, "")], False),
        "that is refused too": ([(400, "First"), (400, "Second")], StorageError("400 First$")),
        "the key is wrong": ([(501, ""), (403, "InvalidAccessKeyId")], StorageError("Check AWS_ACCESS_KEY_ID")),
    },
)
def test_which_reply_counts_if_an_upload_is_sent_again_without_its_checksum(replies, outcome):
    def put(*_args, **_options):
        raise S3ReplyError(*next(remaining))

    remaining = iter(replies)
    with expecting(outcome):
        assert BucketStore(SimpleNamespace(put=put), URL).put_new("heir", b"") == outcome


def test_a_second_listing_that_ends_with_a_full_page_needs_a_third(monkeypatch):
    monkeypatch.setattr(bucket, "PAGE_NAMES", 2)
    replies = iter(["a", "ab", "bc", "c"])
    requests = SimpleNamespace(
        pages=lambda *_: [{f"log/{name}": 0 for name in next(replies)}], peek=lambda _name: not_found()
    )
    assert list(BucketStore(requests, URL).list("log")) == ["a", "b", "c"]
