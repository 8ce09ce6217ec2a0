import msgspec

from raftpay.ledger import AuditEvent, Command
from raftpay.ledger.types import COMMAND_VERSION, ReplaySteps
from raftpay.raft.log import REGULAR
from raftpay.replica.failed_entries import events_in
from raftpay.storage.journal import Entry


def test_the_kinds_of_events_keep_the_names_of_earlier_releases():
    command = Command(1, [AuditEvent("alice", "open epoch 2"), ReplaySteps([], 0, "alice")])
    entry = Entry(7, 1, REGULAR + bytes([COMMAND_VERSION]) + msgspec.msgpack.encode(command))

    assert [event.kind for event in events_in([entry])] == ["Act", "Replay"]
