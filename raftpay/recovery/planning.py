"""A new cluster from what is left of one that has lost the majority of its disks.

Raft can no longer tell which of the last payments were committed, so a person decides, in two steps. A plan says what
is left, which disk is best, and which transfers are in doubt. Carrying it out makes the books of that disk the
beginning of a new epoch, in other directories: the old ones are never changed. If they are not as the plan has seen
them, nothing happens. Both steps compare the disks with the backup, which may have payments that they lack.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from enum import StrEnum
from pathlib import Path

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from raftpay.config import ClusterConfig
from raftpay.errors import ConfigError, Rejected, StorageError
from raftpay.ledger import TransferRecord
from raftpay.ledger.snapshot.window import WindowSizes
from raftpay.money.units import units_in
from raftpay.recovery.backups import BackupHistory, BackupRepository, open_backups
from raftpay.recovery.rebuilding import RebuiltLedger
from raftpay.recovery.restoring import RestoreSummary, restore_into
from raftpay.recovery.survivors import DiskSurvey, has_entry, survey_disks, surviving_ledger, transfers_after
from raftpay.recovery.timelines import DAMAGED_SUCCESSOR
from raftpay.replica.epochs import Epoch
from raftpay.replica.failed_entries import LoggedEvent, try_read_failure
from raftpay.replica.replay import apply_entry, entries_between
from raftpay.storage.overlay import OverlayDisk


class BackupReach(StrEnum):
    """How far a backup reaches, compared with the disks."""

    COVERED = "covered"
    """The disks have everything that it has."""
    ABSENT = "absent"
    """The target has no backup of this cluster."""
    FURTHER = "further"
    """It has log entries that the disks lack."""
    REPLACED = "replaced"
    """It says that another cluster has taken over."""
    UNKNOWN = "unknown"
    """It could not be compared."""


class BackupCheck(Struct, frozen=True):
    """target: the URL. found: what was seen there, as a clause."""

    target: str
    reach: BackupReach
    found: str


class RecoveryPlan(Struct, frozen=True, kw_only=True):
    """found: the disks that are left. digest: of the books after the last log entry of the best one.

    complete_until: ledger time; nothing that was acknowledged up to then is missing there.
    doubtful: all later transfers in those books, which may or may not have been committed.
    backups: the targets that the disks were compared with.
    caution: why another cluster may have the live ledger, by what the disks say; "" if they had it.
    to_index: the books stop after this entry instead. unapplied: what the later entries ask for.
    """

    found: DiskSurvey
    digest: str
    complete_until: int
    doubtful: list[TransferRecord]
    backups: list[BackupCheck] = []
    caution: str = ""
    units: dict[str, int] = {}
    to_index: int | None = None
    unapplied: tuple[LoggedEvent, ...] = ()


def make_plan(paths: Sequence[Path], sizes: WindowSizes, *, to_index: int | None = None) -> RecoveryPlan:
    """Read the data directories that are left. Raises Rejected if they are enough to go on; StorageError."""
    found = survey_disks([path.resolve() for path in paths])
    if found.has_majority and (to_index is None or to_index == found.best.last_index):
        for failed in filter(None, (try_read_failure(OverlayDisk(path)) for path in paths)):
            raise Rejected(
                f"these disks are a majority, but {failed}. If no node can apply it, plan again with "
                f"--to-index {failed.index - 1}"
            )
        names = ", ".join(survivor.node for survivor in found.survivors)
        raise Rejected(
            f"these are the disks of {names}, a majority of the voters, so nothing is lost. Unless another "
            "cluster has replaced this one, start these nodes with their disks and the others with empty ones"
        )
    with surviving_ledger(found, sizes, to_index=to_index) as state:
        plan = RecoveryPlan(
            found=found,
            digest=state.replica.ledger.state_digest(),
            complete_until=state.complete_until,
            doubtful=transfers_after(state.replica.ledger, state.complete_until),
            units=units_in(state.replica.ledger.settings),
            caution=_caution(state.replica.machine.epoch),
            to_index=to_index,
            unapplied=state.unapplied,
        )
        if state.index < found.best.last_index and _applies_next(state):
            warning = (
                f"Entry {state.index + 1} can be applied here, so what is left out may have been acknowledged. "
                "Check the number, or start the nodes with this release instead."
            )
            return replace(plan, caution=f"{plan.caution} {warning}".strip())
        return plan


def _applies_next(state: RebuiltLedger) -> bool:
    """The books are of no use afterwards."""
    try:
        apply_entry(
            next(entries_between(state.replica.journal, state.index + 1, state.index + 1)), state.replica.machine
        )
    except StorageError:
        return False
    return True


def check_backup(found: DiskSurvey, target: str, identity: Path | None, *, to_index: int | None = None) -> BackupCheck:
    """Compare the disks with the backup at that URL. Only a close call needs the identity of an encrypted one."""
    try:
        backups = open_backups(target, identity)
        try:
            history = backups.history(found.cluster_id, found.founding_id, is_whole=False)
        except Rejected:
            return BackupCheck(target, BackupReach.ABSENT, "it has no backup of this cluster")
        if to_index is not None and history.end > to_index and not history.successor:
            return BackupCheck(
                target, BackupReach.FURTHER, f"it reaches log entry {history.end:,}, this plan only {to_index:,}"
            )
        return BackupCheck(target, *_reach(found, backups, history))
    except (ConfigError, StorageError, Rejected) as error:
        return BackupCheck(target, BackupReach.UNKNOWN, str(error).rstrip("."))


def obstacles(checks: Sequence[BackupCheck]) -> list[BackupCheck]:
    """The targets that may have payments which the disks lack.

    An empty one may be a volume that is not mounted. It passes for a new target only if the backup is elsewhere.
    """
    is_found = any(check.reach not in (BackupReach.ABSENT, BackupReach.UNKNOWN) for check in checks)
    harmless = (BackupReach.COVERED, BackupReach.ABSENT) if is_found else (BackupReach.COVERED,)
    return [check for check in checks if check.reach not in harmless]


def _reach(found: DiskSurvey, backups: BackupRepository, history: BackupHistory) -> tuple[BackupReach, str]:
    end, best = history.end, found.best
    if history.successor:
        return BackupReach.REPLACED, _replaced(history.successor)
    if end > best.last_index:
        return BackupReach.FURTHER, f"it reaches log entry {end:,}, the disks only {best.last_index:,}"
    if history.cut_off or history.damage:
        return BackupReach.UNKNOWN, history.cut_off or history.damage[0]
    # A deposed leader's log may be longer than the backup, and end with entries that were never committed.
    if end > found.committed_index and not has_entry(best, end, _last_term(backups, history)):
        return BackupReach.FURTHER, f"it has a committed log entry {end:,}, where the disks have one that never was"
    return BackupReach.COVERED, f"it ends with log entry {end:,}, which the disks have"


def _replaced(successor: int) -> str:
    return "another cluster has taken over" + (
        "" if successor == DAMAGED_SUCCESSOR else f" (bootstrap id {successor:x})"
    )


def _caution(epoch: Epoch) -> str:
    if epoch.is_open or epoch.is_copy:
        return ""
    found = (
        _replaced(epoch.successor)
        if epoch.successor
        else "they are a standby's, or of a restored cluster that never opened"
    )
    return (
        f"These disks do not have the live ledger: {found}. Use the live cluster, or restore its backup. Recover them "
        "only if both are gone for good, or there will be two ledgers."
    )


def _last_term(backups: BackupRepository, history: BackupHistory) -> int:
    recipe = history.recipe(history.end)
    terms = (entry.term for entry in backups.entries(recipe))
    return max(terms, default=0 if recipe.snapshot is None else recipe.snapshot.term)


def read_plan(path: Path) -> RecoveryPlan:
    """Raises ConfigError if the file is no plan, or that of another release."""
    try:
        return msgspec.json.decode(path.read_bytes(), type=RecoveryPlan)
    except (OSError, msgspec.DecodeError) as error:
        raise ConfigError(
            f"{path} is not a plan that this release can read ({error}): make one with `raftpay recover plan`"
        ) from error


def execute_plan(plan: RecoveryPlan, config: ClusterConfig, now_ns: int, *, sizes: WindowSizes) -> RestoreSummary:
    """Begin a new cluster in the empty data directories of the cluster file.

    Raises Rejected if the disks are not as the plan has seen them; otherwise like `restore_into`.
    """
    point = "" if plan.to_index is None else f"--to-index {plan.to_index}"
    return restore_into(
        plan.found.cluster_id, _planned_books(plan, sizes), config, now_ns, point=point, is_recovered=True
    )


@contextmanager
def _planned_books(plan: RecoveryPlan, sizes: WindowSizes) -> Iterator[RebuiltLedger]:
    found = survey_disks([Path(survivor.path) for survivor in plan.found.survivors])
    if found != plan.found:
        raise _changed()
    with surviving_ledger(found, sizes, to_index=plan.to_index) as state:
        if state.replica.ledger.state_digest() != plan.digest:
            raise _changed()
        yield state


def _changed() -> Rejected:
    return Rejected(
        "the disks are not as the plan has seen them, and nothing was written. Find out who uses them, and plan again"
    )
