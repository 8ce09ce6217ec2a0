"""Keeps revocations of access through a restore that goes back to before them.

The victim of a stolen token revokes it, and restores the ledger to before the theft. The backup still has the
revocation, so the restore makes it again in the new ledger's first snapshot. No node ever accepts that token.
"""

from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Final

from raftpay.backup.catalog import LogBlock
from raftpay.backup.rebuild import LazyRestore, rebuild_ledger
from raftpay.backup.repository import BackupHistory, BackupRepository
from raftpay.backup.stores.threads import parallel_map
from raftpay.errors import CorruptionError, Rejected
from raftpay.ledger import Access, AuditEvent, Command, Ledger
from raftpay.ledger.command_codec import decode_command
from raftpay.ledger.snapshot.window import WindowSizes
from raftpay.ledger.types import ReplaySteps
from raftpay.raft.log import REGULAR
from raftpay.replica.epochs import command_in
from raftpay.replica.failed_entries import LoggedEvent
from raftpay.replica.state_machine import COMMAND_VERSION
from raftpay.storage.journal import Entry

# The description of every revocation begins like this, so no other log entry needs to be decoded.
_ACTION: Final = "remove_access "
# The audit log names this as the caller.
_BY: Final = "raftpay restore"


def find_revoked(
    backups: BackupRepository, histories: Sequence[BackupHistory], scratch: Path | None, say: Callable[[str], None]
) -> list[str]:
    """Return the sorted names that are revoked at the end of any of these backups. Raises StorageError.

    Only each backup's newest snapshot and the log after it are read. Damage there may be the very reason for going back
    to an earlier point, so it is only reported to `say`.
    """

    def skip_damage(read: Callable[[], set[str]]) -> set[str]:
        try:
            return read()
        except (CorruptionError, Rejected) as error:
            say(f"Not searched for revocations, so check `raftpay access list` before you open the ledger: {error}")
            return set()

    def read_block(block: LogBlock) -> set[str]:
        return skip_damage(lambda: set(revoked_in(backups.read(block)[0])))

    names = set[str]()
    for history in histories:
        names |= skip_damage(partial(_revoked_in_snapshot, backups, history, scratch))
        names.update(*parallel_map(read_block, history.blocks))
    return sorted(names)


def _revoked_in_snapshot(backups: BackupRepository, history: BackupHistory, scratch: Path | None) -> set[str]:
    if (snapshot := history.newest_snapshot) is None:
        return set()
    # A lazy rebuild leaves the transfers in the backup.
    lazy = LazyRestore(url="", say=lambda _: None)
    recipe = history.recipe(snapshot.index)
    with rebuild_ledger(backups, recipe, scratch, WindowSizes(), on_damage=lambda _: None, lazy=lazy) as state:
        return {name for name, entry in state.ledger.access.items() if not entry.role}


def revoked_in(entries: Iterable[Entry]) -> Iterator[str]:
    """Yield the name that each revocation in these log entries is about."""
    for entry in entries:
        if entry.payload[:1] != REGULAR or _ACTION.encode() not in entry.payload:
            continue
        command = command_in(entry.payload[1:])
        if not command:
            continue
        for request in decode_command(command).requests:
            events = [step.request for step in request.steps] if isinstance(request, ReplaySteps) else [request]
            for event in events:
                if isinstance(event, AuditEvent) and isinstance(event.change, Access) and not event.change.role:
                    yield event.change.name


def revoked_by(events: Iterable[LoggedEvent]) -> set[str]:
    """Return the names that these events revoke. `raftpay recover` has such a list of what it leaves out."""
    return {event.id.removeprefix(_ACTION) for event in events if event.kind == "Act" and event.id.startswith(_ACTION)}


def still_valid(ledger: Ledger, names: Collection[str]) -> list[str]:
    """Return those of the names that this ledger has not revoked. A certificate is valid without an entry."""
    return [name for name in sorted(names) if name not in ledger.access or ledger.access[name].role]


def revoke(ledger: Ledger, names: Collection[str]) -> None:
    """Revoke these names in a ledger that does not run. Its time moves by a nanosecond for each, so no hold expires."""
    for name in still_valid(ledger, names):
        event = AuditEvent(_BY, f"{_ACTION}{name}", Access(name, ""))
        ledger.apply(Command(ledger.time + 1, [event]), version=COMMAND_VERSION)
