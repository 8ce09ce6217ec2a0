"""Keeps `raftpay reconcile` from bringing back what a point-in-time restore was meant to undo.

Only the operator knows which of the missing transfers were mistakes. Until the mistakes are named, nothing is brought
back. After that, everything else is brought back, except the transfers that may have depended on a mistake. Those are
left to the operator. model/lost_requests.py says which they are.

`then` is a transfer as the old ledger had it. A finding has None there if only the new ledger has the transfer.
"""

from collections.abc import Collection, Sequence
from dataclasses import replace
from typing import Final

from raftpay.errors import ConfigError
from raftpay.model.lost_requests import MistakeTracer
from raftpay.recovery.reconcile.comparison import REPEATED_TOO_LATE, TransferFate, TransferFinding
from raftpay.support.shell import shell_quote

_IF_OWED: Final = "only if it is still owed, bring it back with --apply and --include"
_REPEATED: Final = "This mistake was sent again after the restore: reverse it, and stop its sender"


class MistakeFilter:
    """Marks the lost transfers that must not be replayed: the mistakes, and the transfers that depended on them.

    Pass it the findings of one comparison in their original order. `mistakes` and `unaffected` are as for
    MistakeTracer. `known` lists the mistakes that the ledger has recorded, which stay undone too. They do not count as
    naming the mistakes, because more may have followed. So if `mistakes` is empty, all lost transfers are withheld,
    unless `has_no_more` says that there are no others.
    """

    def __init__(
        self,
        mistakes: Collection[str],
        unaffected: Collection[str] = (),
        *,
        known: Collection[str] = (),
        has_no_more: bool = False,
    ) -> None:
        # True if the operator has named the mistakes.
        self.is_named = bool(mistakes) or has_no_more
        self._named = mistakes
        self._tracer = MistakeTracer([*mistakes, *known], unaffected)

    def try_match(self, id_: str) -> bool:
        """Return whether the id is named as a mistake, and record the names that match it for `check_all_seen`."""
        return self._tracer.mistakes.try_match(id_)

    def check_all_seen(self) -> None:
        """Raise ConfigError if a --mistake matched nothing. After a typo, the real mistake would be replayed."""
        if unseen := [name for name in dict.fromkeys(self._named) if name not in self._tracer.mistakes.matched]:
            raise ConfigError(
                f"--mistake {shell_quote(*unseen)} matches nothing that the restore left out. "
                "Check the id. If that transfer is in the restored ledger, reverse it or restore to an "
                "earlier point"
            )

    def revise_all(self, legs: Sequence[TransferFinding]) -> list[TransferFinding]:
        """Withhold a lost transfer if it is a mistake or depends on one. A transaction's legs are withheld together."""
        if len(legs) > 1:
            self._tracer.begin([leg.record for leg in legs], legs[0].record.transaction_id)
        return [self.revise(leg) for leg in legs]

    def revise(self, finding: TransferFinding) -> TransferFinding:
        """Return the finding, changed if its transfer is a mistake or may have depended on one."""
        then = finding.then
        if then is None:
            return finding
        if not self.is_named:
            return _withhold(finding, "It may be what the restore was meant to undo", "see --mistake and --no-mistake")
        blame = self._tracer.trace(then, then.transaction_id)
        if not blame.cause:
            return finding
        if not blame.is_mistake:
            return _withhold(finding, f"It may have depended on the mistake {blame.cause}", _IF_OWED)
        # In both cases the new ledger has the mistake, because somebody has made it again.
        if finding.fate is TransferFate.AGAIN or finding.why == REPEATED_TOO_LATE:
            return replace(finding, fate=TransferFate.OTHERWISE, why=_REPEATED)
        return TransferFinding(TransferFate.UNDONE, then) if finding.may_be_owed else finding


def _withhold(finding: TransferFinding, suspicion: str, advice: str) -> TransferFinding:
    """Leave a lost transfer to the operator. A finding for which nothing is owed is unchanged."""
    if not finding.may_be_owed:
        return finding
    return replace(finding, fate=TransferFate.DECIDE, why=f"{suspicion}: {advice}", suspicion=suspicion)
