"""Decides which lineage the cursors of a restored ledger name until it is opened.

A restore begins a new lineage. If it turns out to have lost nothing, `raftpay open` goes back to the old one
(recovery_operations.py). A cursor must outlast that, so a ledger that expects it hands out the old lineage's at once.
"""

from msgspec.structs import replace

from raftpay.replica.epochs import Epoch
from raftpay.replica.replica import Replica
from raftpay.storage.marker_files import has_synchronous_origin, read_restore_point


class CursorEpoch:
    def __init__(self, replica: Replica) -> None:
        self._machine = replica.machine
        self._expects_no_loss = has_synchronous_origin(replica.disk) and not read_restore_point(replica.disk)

    def current(self) -> Epoch:
        """Return the epoch by which queries make and check their cursors."""
        epoch = self._machine.epoch
        if epoch.is_open or epoch.successor:
            return epoch  # The opening has decided the lineage.
        if epoch.is_copy or epoch.origin is None or not self._expects_no_loss:
            return epoch
        return replace(epoch, lineage=epoch.origin.lineage)
