"""Answers the query `lineage`, from which a sender learns whether the ledger may have lost its payments.

Every role may ask, so the answer depends on the caller. A caller without the reader's rights learns no ids. A limited
caller learns those skipped and mistaken names that concern it. Its prefix cannot tell which these are, because the id
of a payment need not begin with it, and a lost payment is not there to show its accounts. So the caller lists the ids
that it cares about, and gets the names that match those or its prefix. It gets no name of somebody else's
account. Neither kind learns who closed a loss, or why.
"""

from bisect import bisect_left
from collections.abc import Sequence

from msgspec.structs import replace

from raftpay.core.ledger.ledger import Ledger
from raftpay.core.ledger.rules.permissions import is_in_prefix
from raftpay.core.replica.epochs import Epoch
from raftpay.core.replica.losses import account_names, described_losses, takes_payers_writes
from raftpay.model.protocol import LineageInfo, LossInfo
from raftpay.model.types import ID_LENGTH_MAX


def describe_lineage(ledger: Ledger, epoch: Epoch, founding_id: int) -> LineageInfo:
    """Return the answer for a caller that may read everything."""
    return LineageInfo(
        ledger_id=epoch.ledger_id(founding_id),
        # A restore can still be abandoned, or turn out to have lost nothing. Its lineage counts once it is opened.
        lineage=epoch.last_live.lineage,
        is_admitted=epoch.is_open and takes_payers_writes(epoch, ledger),
        losses=described_losses(epoch, ledger.settings),
    )


def anonymous(loss: LossInfo) -> LossInfo:
    """Return the loss without any id, name or reason."""
    return replace(loss, closed_by="", reason="", skipped=(), mistakes=())


def limited_to(loss: LossInfo, ledger: Ledger, prefix: str, sorted_ids: Sequence[str]) -> LossInfo:
    """Return the loss as a caller sees it that is limited to `prefix` and has asked about `sorted_ids`."""
    accounts = account_names(loss, ledger.settings)

    def is_told(name: str) -> bool:
        stem = name.removesuffix("*")
        if is_in_prefix(stem, prefix) or (stem != name and prefix.startswith(stem)):
            return True
        is_account = name[: ID_LENGTH_MAX - 1] in accounts or ledger.queries.has_account(name)
        return not is_account and _matches_any(name, sorted_ids)

    skipped, mistakes = (tuple(filter(is_told, names)) for names in (loss.skipped, loss.mistakes))
    return replace(anonymous(loss), skipped=skipped, mistakes=mistakes)


def _matches_any(name: str, sorted_ids: Sequence[str]) -> bool:
    stem = name.removesuffix("*")
    # If any id begins with the stem, the first one that does not sort before it does.
    position = bisect_left(sorted_ids, stem)
    if position == len(sorted_ids):
        return False
    return sorted_ids[position].startswith(stem) if stem != name else sorted_ids[position] == name
