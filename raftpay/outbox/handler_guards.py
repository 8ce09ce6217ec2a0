"""What both adapters do around a handler: they refuse its writes to other connections, and shield its callbacks."""

import re
from collections.abc import Callable
from typing import Final

from raftpay.outbox.entries import OutboxError
from raftpay.outbox.store import log

_WRITE: Final = re.compile(
    r"""(?: \s | \( | /\*.*?\*/ | --[^\n]*\n )*+
    (?: INSERT | UPDATE | DELETE | MERGE | REPLACE | TRUNCATE | CREATE | ALTER | DROP | CALL | DO
      | WITH \b.*\b (?: INSERT \s+ INTO | MERGE \s+ INTO | DELETE \s+ FROM | UPDATE \s+ \S+ (?:\s+ \S+){0,2}? \s+ SET )
    )\b""",
    re.IGNORECASE | re.VERBOSE | re.DOTALL,
)


def check_only_reads(statement: str, place: str) -> None:
    """Raise OutboxError if a statement that a handler sends to this other place would write."""
    if _WRITE.match(statement):
        raise OutboxError(
            f"a handler may write only in the transaction that it is given, but this one writes to {place}. That write "
            "would not commit together with the entry, and so could happen twice. Store a row for a job instead"
        )


def shielded[**P](callback: Callable[P, object]) -> Callable[P, None]:
    """Return a callback that logs its error, so that the later callbacks of its transaction run too."""

    def call(*arguments: P.args, **options: P.kwargs) -> None:
        try:
            callback(*arguments, **options)
        except Exception:  # noqa: BLE001 - a callback may raise anything
            log.exception("a handler's work is committed, but its callback %r has failed, and is not retried", callback)

    return call
