"""Decides whether a failed request is retried, and whether its outcome is unknown. It does no I/O and reads no clock.

A RetryState tracks one request over all its attempts. It asks routing.py for the next node, and attempts.py carries out
its decisions. The rules are:
1. A request that was never written to a socket did not happen. One that was written but not answered may have happened.
2. `Rejected` and `NotCommitted` are raised only if no attempt of the request may have happened. in_doubt.py tracks
   earlier requests for the same events.
3. A request is retried only if that cannot make it happen twice. That holds for queries, and for events, which have
   ids.
4. In each round every known node is asked at most once. Between rounds there is a pause with jitter.
5. While no leader is known, one request of a client searches for it and the others wait. Otherwise each of hundreds of
   calls would ask every node ten times a second, in the middle of an election.
"""

import re
from enum import Enum, IntEnum
from typing import Final

from msgspec import Struct

from raftpay.backoff import backoff_s
from raftpay.client.routing import Destination, Router
from raftpay.errors import BooksRestored, ClientError, CursorLost, NotCommitted, OutcomeUnknown, Rejected
from raftpay.protocol import OPERATIONS, RetryKind, Welcome
from raftpay.protocol.recovery import ANNOUNCED_METHODS, TIME_LEFT
from raftpay.wire.rpc import LACKS_HISTORY, LACKS_TIME, RpcError, with_reason_and_field

RESTORED_ADVICE: Final = "Find out which payments are missing, then continue with a new client"
# The advice in a NotCommitted error. It says "this call", because an earlier call may have returned a result for the
# same ids, and another process may have sent them.
SEND_AGAIN: Final = "This call had no effect. It is safe to send it again, with the same ids"
ASK_AGAIN: Final = "A query changes nothing: it is safe to try again"
# Matches "nothing was written" in a node's error. The client rewords it, because an earlier attempt may have succeeded.
_NOTHING_WRITTEN: Final = re.compile(r"([Nn])othing was (written|changed)")
_UNKNOWN_FIELD: Final = re.compile(
    r"^\S+: (object contains unknown field|expected array of at most length|invalid enum value)"
)
# The pauses of the leader search are short, because an election takes only about 300 ms.
SEARCH_PAUSE_S: Final = 0.01
SEARCH_PAUSE_S_MAX: Final = 0.1
# After this many pauses the client assumes an outage rather than an election, and lets the pauses grow longer.
ELECTION_PAUSES: Final = 10
OUTAGE_PAUSE_S_MAX: Final = 0.3
# While one request searches for the leader, the others wait up to this long. Then they search too, since a silent node
# may be blocking the first. They keep waiting if the first is only pausing between two rounds over the nodes.
FOLLOW_PAUSE_S: Final = 0.2
# After this many pauses a waiting request searches for the leader itself, even if another request is searching.
FOLLOW_PAUSES_MAX: Final = 8
# The first and the longest pause before retrying a node that is slow, overloaded or lacks history.
BUSY_PAUSE_S: Final = 0.05
BUSY_PAUSE_S_MAX: Final = 1.0


class _Effect(IntEnum):
    """What a request's attempts may have done so far."""

    # Nothing was sent, or every attempt was refused.
    NONE = 1
    # Only the attempt that awaits its response can have an effect.
    OPEN = 2
    # An attempt has succeeded, got no response, or got one that leaves its outcome unknown.
    POSSIBLE = 3
    # The same, and the latest attempt was refused.
    EARLIER = 4


# Any other end of an attempt leads to POSSIBLE. No way leads back from there to NONE or OPEN.
_AFTER_SENDING: Final = {
    _Effect.NONE: _Effect.OPEN,
    # Only a query is sent while an attempt is open, when its follower was given up.
    _Effect.OPEN: _Effect.POSSIBLE,
    _Effect.POSSIBLE: _Effect.POSSIBLE,
    _Effect.EARLIER: _Effect.POSSIBLE,
}
_AFTER_REFUSAL: Final = {
    _Effect.NONE: _Effect.NONE,
    _Effect.OPEN: _Effect.NONE,
    _Effect.POSSIBLE: _Effect.EARLIER,
    _Effect.EARLIER: _Effect.EARLIER,
}


class _Phase(Enum):
    """Where a request is in its rounds over the nodes."""

    ASKING = 1
    # Still asking, and a node has refused in this round because it lacks history.
    LACKING_HISTORY = 2
    # Every node was tried without success, and the request pauses.
    BETWEEN_ROUNDS = 3
    # A node has rejected the request as invalid, which ends it.
    REJECTED = 4
    # Nobody waits for the request any more, so its open attempt is its last.
    ABANDONED = 5


class _NextStep(Enum):
    ELSEWHERE = 1
    SAME_AGAIN = 2
    NEVER = 3


# For each error code, whether the request may have taken effect, and what to do next. After an unknown code, the client
# assumes that it may have.
_MEANINGS: Final[dict[str, tuple[bool, _NextStep]]] = {
    "not_leader": (False, _NextStep.ELSEWHERE),
    "unavailable": (False, _NextStep.ELSEWHERE),
    "overloaded": (False, _NextStep.SAME_AGAIN),
    "disk_full": (False, _NextStep.SAME_AGAIN),
    # The leader is slow, or has stepped down and can soon name its successor. No follower could do better.
    "unknown": (True, _NextStep.SAME_AGAIN),
    "invalid": (False, _NextStep.NEVER),
    "too_large": (False, _NextStep.NEVER),
    "forbidden": (False, _NextStep.NEVER),
    "restored": (False, _NextStep.NEVER),
    "method_not_found": (False, _NextStep.NEVER),
}
_UNKNOWN_CODE: Final = (True, _NextStep.ELSEWHERE)


class Retry(Struct, frozen=True):
    """The decision to try again after `pause_s` seconds, or, with `seeks_leader`, as soon as the leader is found."""

    pause_s: float
    seeks_leader: bool = False
    # True if the request needs history that the cluster is still fetching. Other requests may well succeed meanwhile.
    awaits_history: bool = False
    # True if the node is too busy for the call that has the least time left.
    lacks_time: bool = False


class GiveUp(Struct, frozen=True):
    error: ClientError


Decision = Retry | GiveUp


class RetryState:
    """Tracks one request over all its attempts: where it goes next, and whether it may have taken effect.

    If `pinned` is an address, the request is sent only to that node, only once, and the node's reply is final.
    """

    # For a long poll, how long the node may delay its response on purpose.
    wait_s = 0.0
    # The loop time at which the first of the request's callers gives up, or infinity if the node is not to know it.
    ends_s = float("inf")
    # `faster_method` is sent instead of `method` to nodes that support it. `chosen_method` is the one last sent.
    faster_method = chosen_method = ""
    _effect = _Effect.NONE
    _phase = _Phase.ASKING
    # Whether the latest attempt was sent and has not ended.
    _is_open = False
    # The addresses that were tried in the current round.
    _tried: frozenset[str] = frozenset()
    # Whether any node has shown that it supports this request, by refusing it for some other reason.
    _is_known = False
    _pauses = 0
    # The most recent failure, which is quoted in the final error message.
    _problem = ""
    _skip_reason = ""
    # Why the latest attempt failed, for the log.
    last_failure = ""
    # The address and error text of the last node that refused the request, for the final error message.
    _refusal = "", ""
    # The addresses that could not be reached when they were last tried.
    _unreachable: frozenset[str] = frozenset()

    def __init__(
        self, method: str, kind: RetryKind, router: Router, destination: Destination, *, pinned: str | None = None
    ) -> None:
        self.method: Final = method
        self._kind = kind
        self.router: Final = router
        self.destination: Final = destination
        self._pinned = pinned
        # The address of the current or the next attempt.
        self.address: str = pinned or (self._wants_leader and router.leader) or self._any_address()
        self._attempts = 0

    @property
    def may_have_happened(self) -> bool:
        """Whether any attempt of this write has taken effect, may have, or still may. Always False for a query."""
        return self._kind is not RetryKind.QUERY and self._effect is not _Effect.NONE

    @property
    def is_rejected(self) -> bool:
        """Whether the request was invalid. A batcher then resends its calls one by one."""
        return self._phase is _Phase.REJECTED

    @property
    def is_between_rounds(self) -> bool:
        return self._phase is _Phase.BETWEEN_ROUNDS

    @property
    def is_pinned(self) -> bool:
        return self._pinned is not None

    @property
    def _is_tried_once(self) -> bool:
        return self.is_pinned or not self.router.retries or self._phase is _Phase.ABANDONED

    @property
    def _wants_leader(self) -> bool:
        return self.destination is Destination.LEADER

    @property
    def has_choice(self) -> bool:
        """Whether the request can go to another node if its present one does not connect."""
        return not self._is_tried_once and bool(self.router.others(self.address))

    def method_for(self, node: Welcome) -> str:
        """Choose `faster_method`, if any, unless the node is too old for it, as its handshake shows."""
        faster = self.faster_method
        is_known = faster in node.methods if faster in ANNOUNCED_METHODS else node.standing
        self.chosen_method = faster if faster and is_known else self.method
        return self.chosen_method

    def mark_in_doubt(self) -> None:
        """Record that the same write was sent by an earlier call, which may have taken effect."""
        self._effect = _Effect.POSSIBLE

    def begin(self) -> None:
        """Register the request with the router before its attempts. Call `end` after the last attempt."""
        if self._pinned is not None:
            self.router.pinned[self] = self._pinned

    def sent(self) -> None:
        self._effect = _AFTER_SENDING[self._effect]
        self._is_open = True
        self._attempts += 1

    def try_abandon(self) -> bool:
        """Make the open attempt the last one, and return whether there is one."""
        if self._is_open:
            self._phase = _Phase.ABANDONED
        return self._is_open

    def _end_attempt(self, *, may_have_effect: bool) -> None:
        self._is_open = False
        self._effect = _Effect.POSSIBLE if may_have_effect else _AFTER_REFUSAL[self._effect]

    def succeeded(self) -> None:
        self._end_attempt(may_have_effect=True)
        if not self._wants_leader or self._pinned is not None:
            return
        if self._kind is RetryKind.QUERY:
            self.router.answered_query(self.address, self._tried)
        else:
            self.router.found_leader(self.address)

    def unreachable(self, why: str) -> Decision:
        """Record that the node could not be reached, so nothing was sent, and decide what to do next."""
        self._problem = f"{self.address}: {why}"
        self.last_failure = self._problem
        self._unreachable |= {self.address}
        self.router.failed(self.address)
        if self._is_tried_once:
            return self._give_up()
        return self._elsewhere()

    def unresolved(self, why: str) -> Decision:
        """Record that the node's name is still being looked up. A request that has no other node waits for that."""
        if self.has_choice:
            return self.unreachable(why)
        self._problem = f"{self.address}: {why}"
        self.last_failure = self._problem
        return Retry(0.0)

    def skip_node(self, why: str) -> Decision:
        """Move on to another node without sending anything, because this node serves the wrong ledger."""
        self._skip_reason = f"{self.address} was skipped: {why}"
        self.last_failure = self._skip_reason
        self.router.failed(self.address)
        return self._elsewhere()

    def lost(self, why: str) -> Decision:
        """Record that an attempt was sent but got no valid response, and decide what to do next."""
        self._end_attempt(may_have_effect=True)
        self._problem = f"{self.address}: {why}"
        self.last_failure = self._problem
        self.router.failed(self.address)
        if self._is_tried_once or self._kind is RetryKind.NOT_IDEMPOTENT:
            return self._give_up()
        return self._elsewhere()

    def refused(self, error: RpcError) -> Decision:
        """Record that the node replied with an error, and decide what to do next."""
        is_uncertain, then = _MEANINGS.get(error.code, _UNKNOWN_CODE)
        self._end_attempt(may_have_effect=is_uncertain)
        message = _reword_for_attempt(error.message)
        self.last_failure = f"{self.address}: {error.code}: {message}"
        self._unreachable -= {self.address}
        if error.code != "not_leader" or self._refusal[0] in ("", self.address, *self._unreachable):
            self._refusal = self.address, f"{error.code}: {message}"
        if error.code != "not_leader" or not self._problem:
            # "not_leader" does not overwrite an earlier error, which usually says more about the cause.
            self._problem = self.last_failure
        if error.code == "not_leader":
            self.router.accept_leader_hint(error.leader, by=self.address)
        if not _is_too_new(error):
            self._is_known = True
        elif self._kind is RetryKind.QUERY and not self.is_pinned and (self._is_known or not self._pauses):
            # This node is too old for the query, but during a rolling upgrade another may not be. Ask each node once,
            # and keep retrying only if one of them supports it.
            return self._elsewhere()
        if then is _NextStep.NEVER:
            text = f"{self.method}: {error.code}: {message}"
            is_restored = error.code == "restored"
            if not is_restored:
                self._phase = _Phase.REJECTED
            rejection = (
                BooksRestored(text, RESTORED_ADVICE)
                if is_restored
                else self._rejection(text, with_reason_and_field(error))
            )
            if not self.may_have_happened:
                return GiveUp(rejection)
            earlier = f"An earlier attempt got no answer and may have happened. {RESTORED_ADVICE}"
            words = (text, earlier) if is_restored else self._give_up().error.args
            return GiveUp(OutcomeUnknown(*words, rejection=rejection))
        if self._is_tried_once or (is_uncertain and self._kind is RetryKind.NOT_IDEMPOTENT):
            return self._give_up()
        if then is _NextStep.SAME_AGAIN:
            return Retry(
                self._pause(BUSY_PAUSE_S, BUSY_PAUSE_S_MAX),
                awaits_history=error.reason == LACKS_HISTORY,
                lacks_time=error.reason == LACKS_TIME,
            )
        if error.reason == LACKS_HISTORY:
            self._phase = _Phase.LACKING_HISTORY
        return self._elsewhere()

    def _rejection(self, text: str, error: RpcError) -> Rejected:
        if _is_too_new(error):
            text = (
                f"{self.address} runs a release that lacks this feature: upgrade all nodes first ({text.split(';')[0]})"
            )
            return Rejected(text, code="unsupported")
        # Rename the field from the protocol's "events" to the caller's argument, such as "transfers".
        field = re.sub("^events", self.method.removeprefix("create_").partition("+")[0], error.field)
        if isinstance(error.rewind, tuple):
            return CursorLost(text, field=field, rewind_to=error.rewind[0], sequence=error.rewind[1])
        return (CursorLost if error.reason == CursorLost.code else Rejected)(text, code=error.reason, field=field)

    def failed_ahead(self, error: RpcError | None) -> None:
        """Record the failure of a pipelined request, that is, one sent before the previous request was answered.

        `error` is None if the connection was lost. The failure never ends the retries, because its cause may be the
        previous request, or a node that is too old for pipelining.
        """
        is_uncertain = error is None or _MEANINGS.get(error.code, _UNKNOWN_CODE)[0]
        self._end_attempt(may_have_effect=is_uncertain)

    def not_understood(self, why: str) -> ClientError:
        """Return the error for a successful response that the client cannot decode. A retry would not help."""
        self._effect = _Effect.POSSIBLE
        self._problem = f"{self.address}: {why}"
        return self._give_up().error

    def out_of_time(self, deadline_s: float) -> ClientError:
        return self._give_up(f"no answer within {deadline_s:g} s").error

    def too_late(self, deadline_s: float) -> ClientError:
        return self._give_up(f"the cluster is too busy to answer within {deadline_s:g} s").error

    def closed(self) -> ClientError:
        return self._give_up("the client was closed").error

    def _telling_cause(self) -> str:
        """Return details for the error message: whether most nodes are unreachable, and the last node's refusal."""
        address, words = self._refusal
        if not address or address in self._unreachable:
            return ""
        gone = len(self._unreachable)
        known = len(self.router.others(""))
        causes = [f"{gone} of {known} nodes cannot be reached, so a majority may be down"] if 2 * gone > known else []
        if not self._problem.startswith(f"{address}: "):
            causes.append(f"{address} answered {words}")
        return "; ".join(causes)

    def _give_up(self, reason: str = "") -> GiveUp:
        attempts = f"sent {self._attempts} time{'s' if self._attempts != 1 else ''}" if self._attempts else "never sent"
        parts = (reason, self._telling_cause(), self._problem and f"last from {self._problem}", self._skip_reason)
        text = "; ".join(part for part in parts if part)
        found = f"{self.method}: {text or 'stopped'} ({attempts})"
        if self._kind is RetryKind.QUERY:
            return GiveUp(NotCommitted(found, ASK_AGAIN))
        if not self.may_have_happened:
            advice = (
                SEND_AGAIN.removesuffix(", with the same ids") if self._kind is RetryKind.NOT_IDEMPOTENT else SEND_AGAIN
            )
            return GiveUp(NotCommitted(found, advice))
        which = "But an earlier attempt" if self._effect is _Effect.EARLIER else "It"
        if self._kind is RetryKind.NOT_IDEMPOTENT:
            where = OPERATIONS[self.method].look_at
            look = f"{which} may have happened, or may still: look at {where} before you send it again"
            return GiveUp(OutcomeUnknown(found, look))
        return GiveUp(OutcomeUnknown(found, f"{which} may have happened: send it again, with the same ids"))

    def _elsewhere(self) -> Retry:
        self._tried |= {self.address}
        untried = self.router.choose(self._tried, wants_leader=self._wants_leader)
        if untried is not None:
            self.address = untried
            return Retry(0.0)
        self._tried = frozenset()
        self.address = self._any_address()
        if self._phase is _Phase.LACKING_HISTORY:
            self._phase = _Phase.ASKING
            self.router.stop_seeking(self)
            return Retry(self._pause(BUSY_PAUSE_S, BUSY_PAUSE_S_MAX), awaits_history=True)
        self._phase = _Phase.BETWEEN_ROUNDS
        longest_s = SEARCH_PAUSE_S_MAX if self._pauses < ELECTION_PAUSES else OUTAGE_PAUSE_S_MAX
        pause_s = self._pause(SEARCH_PAUSE_S, longest_s)
        if self._wants_leader and self.router.first_seeker(self) is not self:
            pause_s = FOLLOW_PAUSE_S * self.router.rng.uniform(0.5, 1.0)
        return Retry(pause_s, seeks_leader=self._wants_leader)

    def try_extend_pause(self) -> bool:
        """Return whether this request should keep waiting, because another request is searching for the leader."""
        first = self.router.first_seeker(self)
        if first is self or not first.is_between_rounds or self._pauses % FOLLOW_PAUSES_MAX == 0:
            return False
        self._pauses += 1
        return True

    def resume(self) -> None:
        """End the pause between rounds, and go to the leader next if it has been found meanwhile."""
        self._phase = _Phase.ASKING
        self.address = self.router.leader or self.address

    def end(self) -> None:
        """Unregister the request from the router, because it will make no more attempts."""
        self.router.stop_seeking(self)
        self.router.pinned.pop(self, None)

    def _pause(self, first_s: float, longest_s: float) -> float:
        self._pauses += 1
        return backoff_s(self._pauses - 1, first_s, longest_s, self.router.rng.uniform)

    def _any_address(self) -> str:
        address = self.router.choose(set(), wants_leader=self._wants_leader)
        assert address is not None, "a router knows at least one address"
        return address


def is_final(error: RpcError) -> bool:
    """Return whether every other node would refuse the request with this error too."""
    return _MEANINGS.get(error.code, _UNKNOWN_CODE)[1] is _NextStep.NEVER and not _is_too_new(error)


def leaves_no_trace(method: str, error: RpcError | None) -> bool:
    """Return whether a failed attempt neither changed the ledger nor told anything of it. None means no reply."""
    if error is None:
        method = method.partition(TIME_LEFT)[0]
        return method in OPERATIONS and OPERATIONS[method].kind is RetryKind.QUERY
    is_uncertain, then = _MEANINGS.get(error.code, _UNKNOWN_CODE)
    return error.code == "restored" or (not is_uncertain and then is not _NextStep.NEVER)


def _is_too_new(error: RpcError) -> bool:
    """Return whether the error shows that the node's release is too old for the method or for one of its fields."""
    return error.code == "method_not_found" or (error.code == "invalid" and bool(_UNKNOWN_FIELD.search(error.message)))


def _reword_for_attempt(message: str) -> str:
    """Replace "nothing was written" with "that attempt was refused", since an earlier attempt may have succeeded."""
    return _NOTHING_WRITTEN.sub(lambda said: f"{'That' if said[1] == 'N' else 'that'} attempt was refused", message)
