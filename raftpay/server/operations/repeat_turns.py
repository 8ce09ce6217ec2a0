"""Lets the outboxes of one ledger take turns after a loss, so that their lost requests come back in the original order.

Each *sender* keeps telling the leader the original time of its next lost request, or TIME_MAX if it has none left. The
sender with the earliest time may go on, up to the next sender's time. So new requests wait for all lost ones.

Only the leader's memory has these times. A sender is known once it has asked, so no turn is due in the first seconds
after the first question to a leader. A sender that has fallen silent is forgotten, and then holds up nobody.
"""

from typing import Final, NamedTuple

from raftpay.errors import TooLargeError
from raftpay.model import TIME_MAX
from raftpay.model.protocol.recovery import Turn

# A worker of an outbox asks every 5 seconds.
GATHER_S: Final = 10.0
SILENCE_S: Final = 60.0
_SENDERS_MAX: Final = 1000


class _Sender(NamedTuple):
    next_time: int
    heard_s: float


class RepeatTurns:
    """The senders that one leader has heard of in one lineage. `began_s` is when the first of them asked."""

    def __init__(self, began_s: float) -> None:
        self._began_s = began_s
        self._senders: dict[str, _Sender] = {}

    def record(self, name: str, next_time: int, now_s: float) -> None:
        """Store what a sender has said. Raises TooLargeError if there are too many senders."""
        self._senders = {
            other: sender
            for other, sender in self._senders.items()
            if other != name and now_s - sender.heard_s < SILENCE_S
        }
        if next_time < TIME_MAX:
            if len(self._senders) >= _SENDERS_MAX:
                raise TooLargeError(f"found over {_SENDERS_MAX} senders with lost requests. Try again later")
            self._senders[name] = _Sender(next_time, now_s)

    def turn_of(self, name: str, next_time: int, now_s: float, ledger_time: int) -> Turn:
        until = min((sender.next_time for other, sender in self._senders.items() if other != name), default=TIME_MAX)
        is_gathering = now_s < self._began_s + GATHER_S
        return Turn(next_time <= until and not is_gathering, until, ledger_time, is_gathering)
