"""The exit codes of the command line, their meanings, and the mapping from errors to codes.

`raftpay --help`, docs/reference/cli.md and the error handler in root.py all derive from this module. Scripts retry
based on exit codes, so a command that has changed something must never exit with a code that means "nothing happened".
"""

from dataclasses import dataclass
from enum import IntEnum

from raftpay.errors import ConfigError, NotCommitted, OutcomeUnknown, QueryError, RaftpayError, Rejected


class ExitCode(IntEnum):
    OK = 0
    REFUSED = 1
    USAGE = 2
    NODE_FAILED = 3
    NOT_COMMITTED = 4
    OUTCOME_UNKNOWN = 5
    DONE_BEFORE = 6
    NOT_WRITTEN = 7
    INCOMPLETE = 8
    NOT_ACCEPTED = 9
    INTERRUPTED = 130


MEANINGS: dict[ExitCode, str] = {
    ExitCode.OK: "done",
    ExitCode.REFUSED: "the ledger refused something, the item does not exist, or a check found a difference",
    ExitCode.USAGE: "invalid usage or configuration; nothing was sent",
    ExitCode.NODE_FAILED: "a node or the local cluster failed, is not running, or is already running",
    ExitCode.NOT_COMMITTED: "timed out, and nothing happened: safe to run again",
    ExitCode.OUTCOME_UNKNOWN: "outcome unknown: run it again with the same ids; it takes effect at most once",
    ExitCode.DONE_BEFORE: "already done; nothing changed",
    ExitCode.NOT_WRITTEN: "nothing changed, and the output could not be written: run it again",
    ExitCode.INCOMPLETE: "the output may miss recent transfers or include uncommitted ones; stderr says why",
    ExitCode.NOT_ACCEPTED: "not accepted, but it may be paid: correct the cause, and run it again with the same ids",
    ExitCode.INTERRUPTED: "interrupted; the command may have taken effect",
}


@dataclass(frozen=True, slots=True)
class Done:
    """Records that a command has made a permanent change, so that a later failure is not reported as "not done"."""

    # A sentence that tells the user what was changed.
    what: str
    # The command exits with this code, whatever goes wrong afterwards.
    code: ExitCode


class NotAccepted(Rejected):
    """The rejection of a payment that an earlier run may have made. A script must not mistake it for a decline."""


# The exit code for each class of error; the first match wins. Any other raftpay error gives NODE_FAILED.
_OF_ERROR: tuple[tuple[type[RaftpayError], ExitCode], ...] = (
    (ConfigError, ExitCode.USAGE),
    (QueryError, ExitCode.USAGE),
    (NotAccepted, ExitCode.NOT_ACCEPTED),
    (Rejected, ExitCode.REFUSED),
    (NotCommitted, ExitCode.NOT_COMMITTED),
    (OutcomeUnknown, ExitCode.OUTCOME_UNKNOWN),
)


def exit_code_of(error: RaftpayError) -> ExitCode:
    for kind, code in _OF_ERROR:
        if isinstance(error, kind):
            return code
    return ExitCode.NODE_FAILED
