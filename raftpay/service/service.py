"""Carries out each row of the table of operations.

Fronts deliver the calls with their requests decoded. Payments go to group commit, queries to the ledger in turn, and
what controllers and admins do to acts.py.
"""

from collections.abc import Callable, Generator, Iterator
from functools import partial
from time import gmtime, strftime
from typing import Any, Final

from raftpay.config import ClusterConfig
from raftpay.errors import ClosedBooksError, NotCommitted, NotLeaderError, ProtocolError, Rejected
from raftpay.indicators import Samples
from raftpay.ledger import ChangePage
from raftpay.operations import DigestAt, Lookup, OfTransfers, Operation, Operations, Question, Read, Request, Token
from raftpay.replica.replica import Replica
from raftpay.service.acts import Acts
from raftpay.service.answers import ANSWERS, Answer, Setting
from raftpay.service.callers import STRANGER, TAKEN_BACK, bearer, current
from raftpay.service.calls import BAD_TOKEN, FORBIDDEN, INVALID, OVERLOADED, RESTORED, UNAVAILABLE, Call, Refusals
from raftpay.service.cursors import read_cursor, with_lineage
from raftpay.service.group_commit import GroupCommit
from raftpay.service.limited_writes import LimitedWrites
from raftpay.service.openings import Openings
from raftpay.service.overview import Overview
from raftpay.service.own_accounts import complaint_about, only_theirs, refusal
from raftpay.service.protection import Protection
from raftpay.service.reads import LinearizableReads
from raftpay.service.tails import Tails, timeline_of

# Only the leader takes these.
_LEADERS: Final = {
    Operations.create_accounts,
    Operations.create_transfers,
    Operations.create_transactions,
    Operations.update_account,
    Operations.operate,
    Operations.add_access,
}


class Service:
    """name: this node's. samples: its indicators after a time; a simulated node has none."""

    def __init__(self, config: ClusterConfig, name: str, replica: Replica, protection: Protection) -> None:
        self._config, self._raft, self._ledger = config, replica.raft, replica.ledger
        raft, self._machine = replica.raft, replica.machine
        self.overview = Overview(config, name, replica, protection)
        self._refusals = Refusals(name, self.overview.client_address, lambda: raft.waits_for)
        self.group_commit = GroupCommit(config, replica, self._refusals, protection.fence)
        self.reads = LinearizableReads(raft, self._refusals, config.limits, replica.jobs.run)
        self.tails = Tails(replica, config.limits, partial(self._question, ANSWERS[Operations.changes]))
        self.openings = Openings(config, replica, self.group_commit, self.reads, self._refusals, protection=protection)
        self.samples: Callable[[float], Samples] = lambda _: Samples(0.0, "", [])
        writes = LimitedWrites(config, replica, self.group_commit, self.reads)
        # Any: each handler takes the request type of its row.
        self._handlers: dict[Operation[Any, Any], Callable[[Call, Any], None]] = {
            # Their requests arrive checked, in the byte format of the log.
            Operations.create_accounts: writes.create_accounts,
            Operations.create_transfers: writes.create_transfers,
            Operations.create_transactions: writes.create_transactions,
            **{operation: partial(self._question, answer) for operation, answer in ANSWERS.items()},
            Operations.changes: self.tails.submit,
            Operations.state_digest: self._state_digest,
            Operations.status: lambda call, _: call.answer(self.overview.status(self.group_commit.refusal)),
            Operations.indicators: lambda call, asked: call.answer(self.samples(asked.after_s)),
            Operations.members: lambda call, _: call.answer(self.overview.members()),
            Operations.log_in: self._log_in,
            **Acts(config, replica, self.group_commit, self._refusals).handlers,
            **self.openings.handlers,
        }

    def begin(self, call: Call, operation: Operation[Any, Any], read: Callable[[], Any]) -> None:
        """Start a request. Its call is answered or refused, now or later.

        read: returns the decoded request; may raise ProtocolError. Called last, so that a follower does not decode a
            batch that it cannot accept.
        """
        access = self._ledger.access
        caller = current(call.caller, access) if access else call.caller
        if operation not in caller.operations:
            role = f"may not call {operation.name}: that requires the role {operation.role.value}"
            code = FORBIDDEN if caller.operations and caller is not STRANGER else BAD_TOKEN
            call.refuse(code, f"{caller.name} {role if caller.operations else TAKEN_BACK}")
            return
        try:
            if operation in _LEADERS:
                self.group_commit.check_writable()
                if call.outlet.lineage not in (None, self._machine.epoch.lineage):
                    call.refuse(RESTORED, self._loss(call.outlet.lineage))
                    return
            request = read()
            if caller.accounts and (complaint := complaint_about(operation, request, caller.accounts)):
                call.refuse(FORBIDDEN, refusal(caller.name, caller.accounts, complaint))
                return
            self._handlers[operation](call, request)
        except (ProtocolError, NotLeaderError, ClosedBooksError) as error:
            self._refusals.refuse(call, error)

    def _loss(self, lineage: int) -> str:
        """lineage: of the books that the client knows."""
        since = self._machine.epoch.lost_since(lineage)
        if since is None:
            lost = (
                "this ledger does not descend from the one that this client knows: payments acknowledged there may "
                "be missing"
            )
        else:
            at = strftime("%Y-%m-%d %H:%M:%S UTC", gmtime(since // 10**9))
            lost = f"the ledger was restored as of {at}: payments acknowledged after that may be missing"
        return f"{lost}, and sending one again would pay it again. Nothing was written"

    def _log_in(self, call: Call, asked: Token) -> None:
        caller = bearer(asked.token, self._ledger.access)
        if caller is not None:
            call.outlet.identify(caller)
            call.answer(caller.name)
        elif self._raft.is_ready:
            call.refuse(BAD_TOKEN, "the token is unknown, or was revoked: ask an admin for another one")
        else:
            call.refuse(UNAVAILABLE, "this node does not know the token, perhaps not yet; ask another one")

    # ---- queries ----------------------------------------------------------------------------------------------------

    def _question(self, answer: Answer, call: Call, asked: Request) -> None:
        if self._is_old(call, asked):
            return
        steps, read = self._answer(call, answer, asked), _read_of(asked)
        if read == "linearizable":
            ahead = self._ledger.queries.ahead_of(asked.query) if isinstance(asked, OfTransfers) else None
            self.reads.submit(call, steps, ahead)
        elif read == "local":
            self.reads.submit_local(call, steps)
        else:
            self.reads.submit_recent(call, steps, age_max_s=read)

    def _is_old(self, call: Call, asked: Request) -> bool:
        """Whether another cluster has newer books than the call may be answered from; it is refused then."""
        # An empty lookup only asks whether there is a leader.
        if _read_of(asked) == "local" or asked == Lookup([]):
            return False
        is_old = self._machine.epoch.heir != 0 or self.overview.following() is not None
        if is_old:
            call.refuse(
                UNAVAILABLE,
                'another cluster has the latest payments: use that one, or read a stale copy with read="local" '
                "(--local)",
            )
        return is_old

    def _answer(self, call: Call, answer: Answer, asked: Request) -> Iterator[None]:
        # A node that was behind may have learned of another cluster only while the call waited.
        if self._is_old(call, asked):
            return
        caller = current(call.caller, self._ledger.access)
        if not caller.operations:
            call.refuse(BAD_TOKEN, f"{call.caller.name} {TAKEN_BACK}")
            return
        if call.outlet.is_full:
            call.refuse(OVERLOADED, "too many unread responses on this connection; read them, then try again")
            return
        lineage = self._machine.epoch.lineage
        timeline = timeline_of(self._machine.epoch, self._raft.founding_id)
        setting = Setting(self._raft.applied_index, timeline, caller.name, caller.accounts)
        try:
            reply = answer(self._ledger, setting, read_cursor(asked, lineage))
            if isinstance(reply, Generator):
                reply = yield from reply
        except Rejected as error:
            call.refuse(f"{INVALID}/{error.code}", str(error))
        except NotCommitted as error:
            call.refuse(UNAVAILABLE, str(error))
        except ValueError as error:
            # The ledger's complaint about a value out of range; it names the field.
            call.refuse(INVALID, f"query.{error}")
        else:
            if caller.accounts:
                reply = only_theirs(reply, caller.accounts)
            # A chain cannot be split, and refusing its page would end the stream for good.
            size_bytes_max = None if isinstance(reply, ChangePage) else self._config.limits.message_bytes_max
            call.answer(with_lineage(reply, lineage), size_bytes_max=size_bytes_max)

    def _state_digest(self, call: Call, asked: DigestAt) -> None:
        applied = self._raft.applied_index
        if asked.index is not None and applied < asked.index:
            call.refuse(UNAVAILABLE, f"this node has applied {applied}, not yet {asked.index}; ask again")
        else:
            self._question(ANSWERS[Operations.state_digest], call, asked)


def _read_of(asked: Request) -> Read:
    return asked.read if isinstance(asked, Question) else "local"
