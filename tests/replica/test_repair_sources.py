"""What a node that cannot start takes from its peers. test_start_repair.py has whole clusters."""

from contextlib import closing

from raftpay.errors import CorruptionError, DivergedLedgerError
from raftpay.raft.options import RaftOptions
from raftpay.replica.replay import apply_entry, entries_between
from raftpay.replica.start_repair import StartRepair
from raftpay.storage.background import pause
from raftpay.storage.journal_salvage import EntryId
from raftpay.storage.marker_files import mark_if_diverged
from raftpay_lab.sim.world.disk import SimDisk
from tests.lone_node import CLUSTER, node
from tests.tables import expecting, table

__all__ = ["node"]

NO_COPY = CorruptionError("No peer could repair that")
PEERS_TERM = 7


class Peer:
    """Takes the place of `FilePeer`. The one peer has what the node had before its damage."""

    reached = ever_reached = ("n2",)
    forked = ()
    are_all_running = has_log = True
    is_old_copy = False
    term = PEERS_TERM
    # The beginnings of the names of the files that it lacks, and of those that it has with a wrong content.
    lacking = wrong = ()

    def __init__(self, node, **facts):
        self.node = node
        self.addresses = {"n2": "new2:1"}
        vars(self).update(facts)

    async def start(self):
        """It needs no connection."""

    stop = start
    wait_for_news = staticmethod(pause)

    def term_of(self, _peer):
        return self.term

    async def fetch(self, _peer, name, _size_max, take):
        if name.startswith(self.lacking):
            return False
        content = self.node.disk.files()[name]
        take(content[:-1] + b"?" if name.startswith(self.wrong) else content, 0)
        return True

    async def read_entries(self, _peer, first, _count):
        journal = self.node.journal
        has_it = journal.first_index <= first.log_index <= journal.last_index and first.term == self.node.raft.term
        return [journal.entry(first.log_index).payload] if self.has_log and has_it else []

    async def list_snapshots(self, _peer):
        return [EntryId(self.node.snapshots.newest.index, self.node.snapshots.newest.term)]


def entry(node, disk):
    segment = node.journal.segments[-1]
    disk.flip_bit(segment.file.name, segment.offset_of(node.journal.last_index - 2) + 60)


def snapshot(node, disk):
    disk.remove(node.snapshots.newest.name)


def tables(node, disk):
    for file in node.snapshots.newest.header.table_files:
        disk.remove(file.name)


def votes(_node, disk):
    for name in disk.list():
        if name.startswith("hard"):
            disk.remove(name)


def ledger(_node, disk):
    mark_if_diverged(disk, DivergedLedgerError("it differs"))


@table(
    "harms, peer, outcome",
    {
        "an entry": ([entry], {}, 3),
        "an entry after the peer's snapshot": ([entry], {"has_log": False}, NO_COPY),
        "tables": ([tables], {}, 3),
        "tables that are wrong there": ([tables], {"wrong": "tables"}, NO_COPY),
        "the snapshot": ([snapshot], {}, PEERS_TERM),
        "the snapshot, in the term of this node's vote": ([snapshot], {"term": 3}, 3),
        "the snapshot with its tables": ([snapshot, tables], {}, PEERS_TERM),
        "a snapshot that is wrong there": ([snapshot], {"wrong": "snapshots"}, NO_COPY),
        "a snapshot that is gone there": ([snapshot], {"lacking": "snapshots"}, NO_COPY),
        "a snapshot whose tables are gone there": ([snapshot, tables], {"lacking": "tables"}, NO_COPY),
        "a snapshot for a disk that was rolled back": ([snapshot], {"is_old_copy": True}, NO_COPY),
        "the peer has another log": ([entry], {"reached": (), "forked": ["n2"]}, CorruptionError("the only copy")),
        "the peer is down": (
            [entry],
            {"reached": (), "ever_reached": (), "are_all_running": False},
            CorruptionError("start n2"),
        ),
        "its votes": ([votes], {}, CorruptionError("`raftpay recover`")),
        "a ledger that has diverged": ([ledger, entry], {}, DivergedLedgerError("it differs")),
    },
)
def test_a_node_starts_only_with_all_that_it_had_and_in_the_term_of_a_fetched_snapshot(
    node, monkeypatch, harms, peer, outcome
):
    node.hard_state.save(node.raft.term, "n2")
    node.pay(18)
    node.take_snapshot(compacts=True)
    for _ in range(3):
        node.pay()
    disk = SimDisk()
    disk.put_files(node.disk.files())
    for harm in harms:
        harm(node, disk)
    monkeypatch.setattr("raftpay.replica.start_repair.FilePeer", lambda *_: Peer(node, **peer))
    options = RaftOptions("n1", CLUSTER, {"n1": "new1:1", "n2": "new2:1"})
    repair = StartRepair(disk, node.options, options, lambda: False, wait_s=2)

    with expecting(outcome), closing(node.result_of(repair.open_replica())) as replica:
        for later in entries_between(replica.journal, replica.snapshots.newest.index + 1, replica.journal.last_index):
            apply_entry(later, replica.machine)
        assert replica.ledger.state_digest() == node.ledger.state_digest()
        assert replica.hard_state.term == outcome
        assert replica.hard_state.voted_for == (None if outcome == PEERS_TERM else "n2")
