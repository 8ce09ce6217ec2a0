"""Records in the ledger that its backup is synchronous. docs/internals/backups.md explains the mode.

The mode is a replicated setting, so every node, a standby and a restore all know it for each log entry, whatever their
cluster files say. The setting has two numbers. The epoch's number limits it to the cluster that made it. The Raft term
in which it was made names a marker in the backup target, which ties the mode to that one target.
"""

from collections.abc import Mapping
from typing import Final

from raftpay.ledger import AuditEvent, SetSetting

MODE_KEY: Final = "backup/synchronous"
# Synchronous backups need this command version. Older nodes would apply entries without waiting for the backup target.
SYNCHRONOUS_VERSION: Final = 6


def synchronous_term(settings: Mapping[str, bytes], epoch_number: int) -> int:
    """Return the Raft term in which the backup of this epoch became synchronous, or 0 if it is asynchronous."""
    # Epochs are numbered from 1, so the default matches none.
    number, _, term = settings.get(MODE_KEY, b"0").partition(b" ")
    return int(term) if int(number) == epoch_number else 0


def begin_event(by: str, *, epoch_number: int, term: int) -> AuditEvent:
    return AuditEvent(by, "begin_synchronous_backup", SetSetting(MODE_KEY, b"%d %d" % (epoch_number, term)))


def end_event(by: str) -> AuditEvent:
    return AuditEvent(by, "end_synchronous_backup", SetSetting(MODE_KEY, b""))
