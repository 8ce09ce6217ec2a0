"""The state of an account's freeze, from which its frozen directions and its reason follow.

The state is the same in whatever order a set of freezes and unfreezes is applied, because each brings its own time. So
one that comes back after a loss has the effect that it would have had originally, and never lifts a newer freeze.
"""

from typing import Final, Self

from msgspec import Struct

from raftpay.model.freezes import REASON_SEPARATOR
from raftpay.model.types import FreezeOnly

# An account shows this many of its newest reasons, after _EARLIER_REASONS if it has more. The audit log has them all.
REASONS_MAX: Final = 8
_EARLIER_REASONS: Final = "(earlier reasons are in the audit log)"
# Besides the reasons that are shown, a direction may need to keep "" and one reason that proves that there are more.
_FREEZES_MAX: Final = REASONS_MAX + 2


class DirectionState(Struct, frozen=True, array_like=True):
    """The freeze of an account's debits, or of its credits. Times are in nanoseconds since the epoch."""

    unfrozen_at: int = 0
    # The time and the reason of each freeze since `unfrozen_at`, oldest first. Of several with the same reason, only
    # the newest is kept. The direction is frozen if there is any.
    freezes: tuple[tuple[int, str], ...] = ()

    def after_freeze(self, time: int, reason: str) -> DirectionState:
        if time <= self.unfrozen_at:
            return self
        time_by_reason = {text: at for at, text in sorted([*self.freezes, (time, reason)])}
        freezes = sorted((at, text) for text, at in time_by_reason.items())
        return DirectionState(self.unfrozen_at, tuple(freezes[-_FREEZES_MAX:]))

    def after_unfreeze(self, time: int) -> DirectionState:
        later = tuple((at, reason) for at, reason in self.freezes if at >= time)
        return DirectionState(max(self.unfrozen_at, time), later)


class FreezeState(Struct, frozen=True, array_like=True):
    """The freezes of both directions of an account. Snapshots store it."""

    debits: DirectionState = DirectionState()
    credits: DirectionState = DirectionState()

    @classmethod
    def of_undated(cls, only: FreezeOnly, reason: str) -> Self:
        """Return the state of a freeze from before command version 8, which counts as older than any other."""
        frozen = DirectionState(freezes=((0, reason),))
        return cls(DirectionState() if only == "credits" else frozen, DirectionState() if only == "debits" else frozen)

    def after_freeze(self, time: int, only: FreezeOnly, reason: str) -> FreezeState:
        return FreezeState(
            self.debits if only == "credits" else self.debits.after_freeze(time, reason),
            self.credits if only == "debits" else self.credits.after_freeze(time, reason),
        )

    def after_unfreeze(self, time: int, only: FreezeOnly) -> FreezeState:
        return FreezeState(
            self.debits if only == "credits" else self.debits.after_unfreeze(time),
            self.credits if only == "debits" else self.credits.after_unfreeze(time),
        )

    @property
    def is_frozen(self) -> bool:
        return bool(self.debits.freezes or self.credits.freezes)

    @property
    def only(self) -> FreezeOnly:
        if bool(self.debits.freezes) == bool(self.credits.freezes):
            return ""
        return "debits" if self.debits.freezes else "credits"

    @property
    def reason(self) -> str:
        """Return the reasons of the freezes in force as one text, oldest first, and each reason once."""
        freezes = sorted(self.debits.freezes + self.credits.freezes, reverse=True)
        newest_first = list(dict.fromkeys(reason for _, reason in freezes if reason))
        if len(newest_first) > REASONS_MAX:
            newest_first[REASONS_MAX:] = [_EARLIER_REASONS]
        return REASON_SEPARATOR.join(reversed(newest_first))
