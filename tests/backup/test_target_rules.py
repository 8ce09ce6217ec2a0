"""What a writer checks and records in a target, and what it makes of answers that contradict each other."""

import hashlib
from types import SimpleNamespace

import pytest

from raftpay.backup.catalog import DAMAGED_SUCCESSOR, UNKNOWN_LINK, SnapshotObject, link_after
from raftpay.backup.keys import BackupKeys, make_key_files
from raftpay.backup.repository import KEY, open_to_write
from raftpay.backup.stores.bucket import END_MARKER
from raftpay.backup.stores.store import part_name, parts_written_by
from raftpay.backup.takeover_records import Promises, SuccessorRecord, successor_chain, with_checksum
from raftpay.config import BackupConfig
from raftpay.errors import ConfigError, Rejected, StorageError
from raftpay.raft.log import NO_OP, REGULAR
from raftpay.storage.journal import Entry
from tests.backup.saving import history
from tests.backup.shipping import count_requests
from tests.lone_node import CLUSTER, OLD, OWN, RIVAL, URL, unavailable
from tests.tables import expecting, table

CONTRADICTION = StorageError("contradictory answers")
DIGEST = "d" * 64


# ---- opening


def test_a_node_tests_and_marks_the_target_once(node):
    node.target.open_to_write()
    own = ["log-{}", "log-{}.2", "log-{}.tail", "snapshots-{}", "tables-{}", "verified-{}", "end-{}", "trust-{}"]
    folders = ["states", "history", "parts", "promotion-pay-1", *(folder.format("pay-1-b") for folder in own)]
    markers = {f"{folder}/{END_MARKER}": b"" for folder in folders}
    assert node.objects == {KEY: b"no key", "probe/create-only": b"probe", **markers}

    requests = count_requests(node, "")
    node.target.check_writable()
    node.target.open_to_write()
    assert not requests


def test_a_node_whose_key_file_is_corrected_writes_with_the_corrected_key(node, tmp_path):
    for name in ("old", "new"):
        make_key_files(CLUSTER, tmp_path / f"{name}.key", tmp_path / f"{name}.identity")
    open_to_write(URL, tmp_path / "new.key", node.environment)
    node.backup_config = BackupConfig(URL, key=tmp_path / "old.key")
    with pytest.raises(ConfigError, match="encrypted for"):
        node.target.open_to_write()

    (tmp_path / "new.key").replace(tmp_path / "old.key")

    written = node.target.open_to_write().objects.keys.pack(b"entries")
    assert BackupKeys.load(tmp_path / "new.identity").unpack("block", written) == b"entries"


def test_a_store_that_replaces_objects_gets_no_backup(node):
    node.before["put"] = node.objects.clear
    with pytest.raises(ConfigError, match="could replace each other's backups"):
        node.target.open_to_write()


@table(
    "noted, losing_request, refusal",
    {
        "the note is damaged": (b"rot", None, None),
        "it names another key": (b"age1" + b"q" * 58, None, ConfigError("encrypted for age1q")),
        "it is damaged, and the state has just expired": (b"rot", "get states/", ConfigError("encrypted for rot")),
        "it does not stay": (b"", "get key/", ConfigError("says so")),
    },
)
def test_a_state_of_its_own_lets_a_writer_overlook_only_a_damaged_note_of_the_key(node, noted, losing_request, refusal):
    node.put_state(OWN)
    node.objects[KEY] = noted
    if losing_request:
        node.before[losing_request] = node.objects.clear
    with expecting(refusal):
        node.target.open().bind_key()


def test_a_server_that_has_every_object_is_no_bucket(node):
    node.objects["parts/absent"] = b"<html>"
    with pytest.raises(StorageError, match="not a reply of S3"):
        node.backups.store.check()


def test_a_writer_finds_only_its_own_recent_probes(node):
    node.objects.update({part_name(*part): b"" for part in [(10, "b"), (30, "ab"), (30, "b")]})
    assert parts_written_by(node.backups.store, "b", since_ns=20) == ["30-b"]


# ---- successors


@table(
    "listed, reads, outcome",
    {
        "neither shows one": (["lease-2"], [False], 0),
        "both do": (["heir", "lease-2"], [True], RIVAL),
        "only the read does": (["lease-2"], [True], RIVAL),
        "it was recorded between the two": (["heir", "lease-2"], [False, True], RIVAL),
        "it cannot be read": (["heir", "lease-2"], [False, False], CONTRADICTION),
        "the lease does not appear": ([], [False, False], CONTRADICTION),
        "which does not matter after a takeover": (["heir"], [True, True], RIVAL),
    },
)
def test_what_a_leader_concludes_from_a_listing_and_from_reads_of_its_successor(listed, reads, outcome):
    replies = iter(reads)
    store = SimpleNamespace(
        list=lambda _folder: listed,
        get=lambda _name: with_checksum(b"c") if next(replies) else None,
        put_new=lambda *_: True,
    )
    with expecting(outcome):
        assert SuccessorRecord(store, CLUSTER, OWN).watch(2) == outcome


def test_a_takeover_stops_a_leader_even_without_the_synchronous_marker(node):
    assert not node.record(OWN).may_release(Promises([], [], has_successor=True), 2, URL)


@pytest.mark.parametrize(("url", "counts"), [(URL, True), (f"{URL}/", True), ("s3://copy/pay", False)])
def test_a_synchronous_marker_does_not_count_in_a_copy_of_the_bucket(node, url, counts):
    record = node.record(OWN)
    record.mark_synchronous(2, URL)
    assert record.promises().is_synchronous(2, record.successor_place(url)) == counts


def test_successors_that_form_a_circle_end_with_the_opened_one_that_backed_up_last(node):
    node.record(OLD).claim(OWN)
    node.record(OWN).claim(OLD)
    node.put_state(OLD, age_s=2)
    node.put_state(OWN, age_s=1)
    node.put_state(RIVAL, is_unopened=True)
    assert successor_chain(node.backups.store, CLUSTER, OLD) == [OLD, OWN]
    assert node.backups.history(CLUSTER).bootstrap_id == OWN


def test_a_damaged_record_of_a_successor_is_reported(node):
    node.put_state(OWN)
    node.objects["end-pay-1-b/heir"] = b"rot"
    assert history(node).successor == DAMAGED_SUCCESSOR
    assert list(node.backups.damage) == ["end-pay-1-b"]


def test_the_backup_of_another_cluster_is_never_the_default(node):
    node.put_state(OWN, cluster_id="other")
    with pytest.raises(Rejected, match="only of: other"):
        node.backups.history(CLUSTER)


# ---- lists of table files


@table(
    "index, refusal",
    {"its own": (1, StorageError("is damaged. Move it out")), "that of the snapshot before": (2, None)},
)
def test_a_node_that_may_not_delete_relies_on_no_damaged_list_of_table_files(node, index, refusal):
    tables = node.target.open().tables(CLUSTER, OWN)
    first = SnapshotObject(1, 1, DIGEST)
    node.objects[tables.register(first, [DIGEST], None)[0]] = b"damaged"
    node.before["delete"] = unavailable
    with expecting(refusal):
        _, names = tables.register(SnapshotObject(index, 1, DIGEST), [DIGEST], first)
        assert names[DIGEST].endswith(f"{index:020d}-{DIGEST}")


# ---- what other releases must agree on


def test_a_link_is_the_hash_of_the_last_command_and_of_the_entries_after_it():
    entries = [Entry(3, 1, REGULAR + b"earlier"), Entry(4, 1, REGULAR + b"last"), Entry(5, 2, NO_OP)]
    after_command = hashlib.sha256(b" 4 1 " + REGULAR + b"last").hexdigest()[:16]
    after_election = hashlib.sha256(f"{after_command} 5 2 ".encode() + NO_OP).hexdigest()[:16]
    assert link_after(UNKNOWN_LINK, entries) == after_election
    assert link_after(after_command, entries[2:]) == after_election
    assert link_after(UNKNOWN_LINK, entries[2:]) == UNKNOWN_LINK


def test_a_file_of_format_1_has_pieces_without_a_hash(node):
    name = f"history/{hashlib.sha256(b'first last').hexdigest()}"
    first = hashlib.sha256(b"first ").digest()
    node.objects[f"{name}.{first.hex()}"] = BackupKeys().pack(b"first ")
    node.objects[name] = (1).to_bytes(4) + first + BackupKeys().pack(b"last")
    assert b"".join(node.backups.objects.file(name)) == b"first last"
