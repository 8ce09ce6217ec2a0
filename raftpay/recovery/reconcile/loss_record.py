"""Reads and updates the ledger's record of a loss (replica/losses.py) for `raftpay reconcile`.

A run of the command compares the new ledger with the data of one old cluster, which `--old` names. The run closes that
cluster's loss only if it has compared everything that the old cluster can have acknowledged, and a later run would find
nothing left. In every other case the loss stays open until a later run closes it, or an admin waives it.

`--skip` leaves payments out of one run. With `--remember`, the loss record stores their names, so that later runs leave
them out too. Without it they are only *postponed*. Either way the ledger learns first that something is left out on
purpose, and learns the names of the mistakes. A sender's outbox then repeats nothing by itself.
"""

from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from itertools import batched, takewhile

from raftpay.client import Client
from raftpay.core.ledger.ledger import Ledger
from raftpay.core.ledger.rules.permissions import prefix_of
from raftpay.model import AccountsQuery
from raftpay.model.protocol.recovery import ACCOUNT_MARK, MISTAKE_MARK, LossInfo
from raftpay.model.protocol.requests import SKIPPED_PER_REQUEST_MAX
from raftpay.model.types import ID_LENGTH_MAX
from raftpay.recovery.backup.rebuild import RebuiltLedger
from raftpay.recovery.reconcile.old_ledger import Ancestry
from raftpay.recovery.reconcile.plan import PlanItem
from raftpay.recovery.reconcile.planner import MISTAKE


@dataclass(frozen=True, slots=True)
class ComparedLoss:
    """The recorded data loss that one run of `raftpay reconcile` examines."""

    # The loss suffered by the cluster whose data --old names, or None if the ledger has recorded none.
    loss: LossInfo | None
    # True if the data named by --old has every write that can have been lost.
    is_complete: bool
    # The open losses that this data cannot cover: the earlier ones, and this one if it includes a successor's payments.
    # While there are any, the command cannot report success. Later losses are not listed, because an operator
    # reconciles the oldest loss first, and the later ones are then expected to be open.
    open_elsewhere: Sequence[LossInfo]

    @classmethod
    def of(cls, old: RebuiltLedger, new: Ancestry, *, covers_backup: bool) -> ComparedLoss:
        """Find the loss that belongs to the data `old`, and decide whether that data is enough to close it.

        `covers_backup` says that no backup has, or may have, entries which `old` lacks.
        """
        losses = new.losses
        earlier = list(takewhile(lambda loss: loss.bootstrap_id != old.founding_id, losses))
        open_elsewhere = [loss for loss in earlier if loss.is_open]
        is_unrecorded = len(earlier) == len(losses)
        if is_unrecorded:
            return cls(None, is_complete=False, open_elsewhere=open_elsewhere)
        loss = losses[len(earlier)]
        # If another cluster took over from the old one and was then abandoned, `old` lacks that cluster's payments.
        if new.bypassed_successor(old):
            if loss.is_open:
                open_elsewhere.append(loss)
            return cls(loss, is_complete=False, open_elsewhere=open_elsewhere)
        machine = old.replica.machine
        # The data has the last acknowledged entry if it is from a majority of the disks, or if it ends with the entry
        # that closed the ledger for a successor.
        has_last_entry = old.is_of_majority or machine.epoch.successor != 0
        # Even so, `old` falls short if --to-index has left requests `unapplied`, if its disks may have been rolled
        # back, or if it ends before the last entry that the recovery kept (`loss.time`).
        is_complete = (
            has_last_entry
            and covers_backup
            and not old.unapplied
            and not new.is_old_copy(old)
            and old.ledger.time >= loss.time
        )
        return cls(loss, is_complete, open_elsewhere)

    def read_skips(self, client: Client) -> Collection[str]:
        """Return the names that the ledger remembers as skipped by now. Raises ClientError."""
        if self.loss is None:
            return ()
        return next((loss.skipped for loss in client.losses() if loss.bootstrap_id == self.loss.bootstrap_id), ())

    def postponed(self, skipped: Collection[str], *, remembers: bool) -> set[str]:
        """Return the --skip names that will not be remembered, so that a later reconcile would replay them.

        `remembers` is true if this run has --remember.
        """
        if remembers:
            return set()
        remembered = self.loss.skipped if self.loss else ()
        return set(skipped) - set(remembered)

    def record(self, client: Client, skipped: Collection[str], *, remembers: bool, is_reconciled: bool) -> bool:
        """Remember the skipped ids if asked to, close the loss if it is reconciled, and return whether it was closed.

        The loss stays open while anything is postponed, because a later run would bring that back. Raises ClientError.
        """
        if self.loss is None:
            return False
        postponed = self.postponed(skipped, remembers=remembers)
        _send_names(client, self.loss, {*skipped} - {*self.loss.skipped} - postponed)
        # A loss that was waived can still become reconciled, for example if an old disk is found later.
        closes = is_reconciled and self.is_complete and not postponed and self.loss.state != "reconciled"
        if closes:
            client.close_loss(self.loss.bootstrap_id)
        return closes


def try_loss_of(losses: Sequence[LossInfo], old_id: int) -> LossInfo | None:
    """Return the loss whose record has the mistakes among the payments of the cluster `old_id`, if there is a loss."""
    # A cluster that no loss names, such as one of several that were bypassed, counts for the latest loss.
    named = [loss for loss in losses if old_id in (loss.bootstrap_id, loss.bypassed_id)]
    return next(iter(named or losses[-1:]), None)


def record_omission(
    client: Client, old: RebuiltLedger, mistakes: Collection[str], omitted: Iterable[PlanItem] = ()
) -> None:
    """Record that payments of the `old` cluster are left out on purpose, and name the mistakes among them.

    A limited token is not told the names of other people's accounts. So if an account is named, this also records the
    id of each mistake in `omitted` that such a token has sent.

    The ledger must be open. This writes nothing if the ledger knows all that already. Raises ClientError.
    """
    if (loss := try_loss_of(client.losses(), old.founding_id)) is None:
        return
    # A prefix of an id's full length matches only that id. Without its *, it fits into a request.
    names = {name[:ID_LENGTH_MAX] for name in mistakes}
    if accounts := {name for name in {*names, *loss.mistakes} if _names_an_account(old.ledger, name)}:
        access = old.ledger.access
        mistaken = (item for item in omitted if item.why == MISTAKE and item.records)
        names.update(item.ids[0] for item in mistaken if prefix_of(item.records[0].by, access))
    names -= {*loss.mistakes}
    if not names and loss.omission != "deliberate":
        names = {""}
    _send_names(client, loss, {ACCOUNT_MARK + name[: ID_LENGTH_MAX - 1] for name in names & accounts})
    _send_names(client, loss, {MISTAKE_MARK + name for name in names})


def _names_an_account(ledger: Ledger, name: str) -> bool:
    if name.endswith("*"):
        return bool(ledger.list_accounts(AccountsQuery(prefix=name[:-1], limit=1)).items)
    return ledger.queries.has_account(name)


def _send_names(client: Client, loss: LossInfo, names: Collection[str]) -> None:
    for batch in batched(sorted(names), SKIPPED_PER_REQUEST_MAX, strict=False):
        client.skip_lost(loss.bootstrap_id, list(batch))
