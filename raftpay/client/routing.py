"""Decides where a request goes, and what a failed attempt means. No sockets, no clock, no waiting.

One Effort is one request over all its attempts; attempts.py carries out its decisions. Rules:
1. What was never written to a socket did not happen. What was written and not answered may have happened.
2. `Rejected` and `NotCommitted` are raised only if no attempt of the effort may have happened. in_doubt.py keeps track of
   earlier efforts for the same events.
3. A request is retried only if that cannot make it happen twice: queries, and events, which carry ids.
4. Within one round every known node is asked at most once; between rounds there is a pause with jitter.
5. What any node may answer goes to the near ones in turn, and to the others if those fail.
6. While no leader is known, one effort of a client looks for it and the others follow. Otherwise each of hundreds of
   calls would ask every node ten times a second, in the middle of an election.
"""

import random
import re
from collections.abc import Callable, Container, Sequence
from enum import Enum
from typing import Final

from msgspec import Struct

from raftpay.client.arguments import parse_address
from raftpay.client.live_ledger import KnownClusters
from raftpay.errors import BooksRestored, ClientError, CursorLost, NotCommitted, OutcomeUnknown, Rejected
from raftpay.protocol import OPERATIONS, RetryKind, Welcome
from raftpay.wire.rpc import RpcError, with_reason_and_field

# Addresses that one client remembers: those it was given, and those that nodes have named.
ADDRESSES_MAX: Final = 16
RESTORED_ADVICE: Final = "Find out which payments are missing, then continue with a new client"
# Another process may have sent the same ids: a client speaks only of its own attempts.
SEND_AGAIN: Final = "No attempt of this client took effect. It is safe to send it again, with the same ids"
ASK_AGAIN: Final = "A query changes nothing: it is safe to try again"
# A node speaks only of the attempt that it refused.
_NOTHING_WRITTEN: Final = re.compile(r"([Nn])othing was (written|changed)")
_UNKNOWN_FIELD: Final = re.compile(
    r"^\S+: (object contains unknown field|expected array of at most length|invalid enum value)"
)
# A new leader is elected within some 300 ms: the search must not add much to that.
SEARCH_PAUSE_S: Final = 0.01
SEARCH_PAUSE_S_MAX: Final = 0.1
# After so many pauses it is an outage rather than an election, and they grow further.
ELECTION_PAUSES: Final = 10
OUTAGE_PAUSE_S_MAX: Final = 0.3
# Followers search by themselves after this time, unless the first effort pauses: a silent node may hold it up.
FOLLOW_PAUSE_S: Final = 0.2
# They do after so many pauses anyway, in case it fails for reasons of its own.
FOLLOW_PAUSES_MAX: Final = 8
# For a node that is overloaded.
BUSY_PAUSE_S: Final = 0.05
BUSY_PAUSE_S_MAX: Final = 1.0


class _NextStep(Enum):
    ELSEWHERE = 1
    SAME_AGAIN = 2
    NEVER = 3


# What an error code means: whether the request may have happened, and what to do next. Unknown codes may mean anything.
_MEANINGS: Final[dict[str, tuple[bool, _NextStep]]] = {
    "not_leader": (False, _NextStep.ELSEWHERE),
    "unavailable": (False, _NextStep.ELSEWHERE),
    "overloaded": (False, _NextStep.SAME_AGAIN),
    "disk_full": (False, _NextStep.SAME_AGAIN),
    "unknown": (True, _NextStep.ELSEWHERE),
    "invalid": (False, _NextStep.NEVER),
    "too_large": (False, _NextStep.NEVER),
    "forbidden": (False, _NextStep.NEVER),
    "restored": (False, _NextStep.NEVER),
    "method_not_found": (False, _NextStep.NEVER),
}
_UNKNOWN_CODE: Final = (True, _NextStep.ELSEWHERE)


class Retry(Struct, frozen=True):
    """Try the effort's address again after pause_s seconds, or once the leader is found if that is being looked for."""

    pause_s: float
    seeks_leader: bool = False


class GiveUp(Struct, frozen=True):
    error: ClientError


Decision = Retry | GiveUp


class Router:
    """What one client knows of the cluster: the addresses, and which of them leads."""

    def __init__(self, addresses: list[str], rng: random.Random) -> None:
        assert addresses, "checked where the client is made"
        self._addresses = addresses[:ADDRESSES_MAX]
        self._given: Final = addresses
        # Asked only after all others.
        self._reserve: set[str] = set()
        # Spreads the first guesses and local reads of many clients over the nodes.
        self._turn = rng.randrange(len(self._addresses))
        self.rng: Final = rng
        # Asked first if any node may answer: those in the client's zone, as long as they answer (zones.py).
        self.near: set[str] = set()
        # The last to reply as leader, or to be named as leader; None once that proved wrong.
        self.leader: str | None = None
        # Efforts that have asked every node for the leader; the first one keeps asking.
        self._searchers: dict[RetryState, None] = {}
        # Called once, when it is found.
        self.on_found: dict[Callable[[], None], None] = {}
        # Efforts in progress that are for one node only, with its address.
        self.pinned: dict[RetryState, str] = {}

    def fresh_copy(self) -> "Router":
        """One with the same addresses and no efforts, for another loop or process."""
        router = Router(self._given, random.Random())
        router._addresses = list(self._addresses)
        return router

    def follow(self, clusters: KnownClusters) -> None:
        """Use the present members. The caller's own choice comes first, as long as all of it is still there."""
        gone = clusters.former.intersection(self._given)
        self._addresses = [one for one in self._addresses if one not in clusters.former]
        for address in (*clusters.members, *self._given):
            self._learn(address)
        self._reserve = gone or set(clusters.members).difference(self._given)

    def first_seeker(self, retry_state: "RetryState") -> "RetryState":
        """Count the effort among those looking for the leader, and return the first of them."""
        self._searchers.setdefault(retry_state)
        return next(iter(self._searchers))

    def stop_seeking(self, retry_state: "RetryState") -> None:
        self._searchers.pop(retry_state, None)

    def found_leader(self, address: str) -> None:
        """It has just replied as leader."""
        self.leader = address
        if self.on_found:
            waiting, self.on_found = self.on_found, {}
            for resume in waiting:
                resume()

    def choose(self, tried: Container[str], *, wants_leader: bool) -> str | None:
        """The next address for a request that has tried those in `tried`, or None if it has tried all."""
        if wants_leader and self.leader is not None and self.leader not in tried:
            return self.leader
        untried = [address for address in self._addresses if address not in tried]
        near = [] if wants_leader else [address for address in untried if address in self.near]
        best = near or [address for address in untried if address not in self._reserve] or untried
        for _ in self._addresses:
            self._turn = (self._turn + 1) % len(self._addresses)
            if self._addresses[self._turn] in best:
                return self._addresses[self._turn]
        return None

    def is_pinned_follower(self, address: str) -> bool:
        """Whether a caller waits for this very node, which is not taken for the leader: no other can answer for it."""
        return address != self.leader and address in self.pinned.values()

    def others(self, address: str) -> list[str]:
        """All known addresses but this one."""
        return [other for other in self._addresses if other != address]

    def accept_leader_hint(self, address: str | None, *, by: str) -> None:
        """Believe a node about who leads, unless it names itself while saying that it does not lead."""
        if address is None or address == by or not self._learn(address):
            self._forget_leader(by)
        else:
            self.leader = address

    def _forget_leader(self, address: str) -> None:
        """The node at this address does not lead."""
        if self.leader == address:
            self.leader = None

    def prefer(self, addresses: Sequence[str]) -> None:
        """These are the near ones."""
        self.near = {address for address in addresses if self._learn(address)}

    def failed(self, address: str) -> None:
        """The node at this address cannot be reached, or does not answer."""
        self._forget_leader(address)
        self.near.discard(address)

    def _learn(self, address: str) -> bool:
        if address in self._addresses:
            return True
        try:
            parse_address(address)
        except Rejected:
            return False
        if len(self._addresses) < ADDRESSES_MAX:
            self._addresses.append(address)
        return address in self._addresses


class RetryState:
    """One request over all its attempts: where it goes next, and whether it may have happened.

    aimed: the only address to ask; such a request is sent once, and that node's reply is final.
    """

    # How long a node may hold back its response.
    wait_s = 0.0
    # A local read, which any cluster may answer.
    is_local = False
    # One that does the same, for the nodes that know it; and the method of the latest attempt.
    faster_method = chosen_method = ""
    # It ended because a node will never take the request as it is. A part of it may be acceptable.
    is_rejected = False
    # Asked since the last pause.
    _tried: frozenset[str] = frozenset()
    # Some node has understood the request, though it could not answer.
    _is_known = False
    _pauses = 0
    # Every node has said that it does not lead, or was unreachable, and the next round has not begun.
    _is_between_rounds = False
    # The last problem, for the error that ends the effort.
    _problem = ""
    _skip_reason = ""

    def __init__(
        self, method: str, kind: RetryKind, router: Router, *, wants_leader: bool, pinned: str | None = None
    ) -> None:
        self.is_pinned: Final = pinned is not None
        self.method: Final = method
        self._kind = kind
        self.router: Final = router
        self._wants_leader = wants_leader
        self._pinned = pinned
        # The address of the current or the next attempt.
        self.address: str = pinned or (wants_leader and router.leader) or self._any_address()
        # An attempt was written and its response is awaited.
        self._is_open = False
        # An attempt succeeded, or ended without a response, or with one that leaves the outcome open.
        self._is_uncertain = False
        # The latest reply said that its attempt had no effect.
        self._was_refused = False
        self._attempts = 0

    @property
    def may_have_happened(self) -> bool:
        """Whether any attempt has taken effect, or may have, or still may."""
        return self._kind is not RetryKind.QUESTION and (self._is_open or self._is_uncertain)

    def method_for(self, node: Welcome) -> str:
        """An older release names no standing, and knows no faster method."""
        self.chosen_method = (node.standing and self.faster_method) or self.method
        return self.chosen_method

    def mark_in_doubt(self) -> None:
        """An earlier effort for the same action may have happened."""
        self._is_uncertain = True

    def begin(self) -> None:
        """Attempts follow, and then `end`."""
        if self._pinned is not None:
            self.router.pinned[self] = self._pinned

    def sent(self) -> None:
        self._is_open, self._was_refused = True, False
        self._attempts += 1

    def succeeded(self) -> None:
        self._is_open, self._is_uncertain = False, True
        if self._wants_leader and self._pinned is None:
            self.router.found_leader(self.address)

    def unreachable(self, why: str) -> Decision:
        """No connection: nothing was sent."""
        self._problem = f"{self.address}: {why}"
        self.router.failed(self.address)
        if self._pinned is not None:
            return self._give_up()
        return self._elsewhere()

    def skip_node(self, why: str) -> Decision:
        """The node serves the wrong ledger (live_ledger.py, live_ledger.py). Nothing was sent."""
        self._skip_reason = f"{self.address} was skipped: {why}"
        self.router.failed(self.address)
        return self._elsewhere()

    def lost(self, why: str) -> Decision:
        """It was sent, but no valid response came."""
        self._is_open = False
        self._is_uncertain = True
        self._problem = f"{self.address}: {why}"
        self.router.failed(self.address)
        if self._pinned is not None or self._kind is RetryKind.ACT:
            return self._give_up()
        return self._elsewhere()

    def refused(self, error: RpcError) -> Decision:
        """The node replied with an error."""
        is_uncertain, then = _MEANINGS.get(error.code, _UNKNOWN_CODE)
        self._is_open = False
        self._is_uncertain = self._is_uncertain or is_uncertain
        self._was_refused = not is_uncertain
        message = _reword_for_attempt(error.message)
        if error.code != "not_leader" or not self._problem:
            # What the leader says matters more than that others do not lead.
            self._problem = f"{self.address}: {error.code}: {message}"
        if error.code == "not_leader":
            self.router.accept_leader_hint(error.leader, by=self.address)
        if not _is_too_new(error):
            self._is_known = True
        elif self._kind is RetryKind.QUESTION and not self.is_pinned and (self._is_known or not self._pauses):
            # During an upgrade another node may know it: ask each once, and wait for one that does.
            return self._elsewhere()
        if then is _NextStep.NEVER:
            text, is_restored = f"{self.method}: {error.code}: {message}", error.code == "restored"
            self.is_rejected = not is_restored
            if self.may_have_happened:
                unknown = OutcomeUnknown(
                    text, f"An earlier attempt got no answer and may have happened. {RESTORED_ADVICE}"
                )
                return GiveUp(unknown) if is_restored else self._give_up()
            return GiveUp(
                BooksRestored(text, RESTORED_ADVICE)
                if is_restored
                else self._rejection(text, with_reason_and_field(error))
            )
        if self._pinned is not None or (is_uncertain and self._kind is RetryKind.ACT):
            return self._give_up()
        if then is _NextStep.SAME_AGAIN:
            return Retry(self._pause(BUSY_PAUSE_S, BUSY_PAUSE_S_MAX))
        return self._elsewhere()

    def _rejection(self, text: str, error: RpcError) -> Rejected:
        if _is_too_new(error):
            text = (
                f"{self.address} runs a release that lacks this feature: upgrade all nodes first ({text.split(';')[0]})"
            )
            return Rejected(text, code="unsupported")
        # As the caller knows it.
        field = re.sub("^events", self.method.removeprefix("create_"), error.field)
        if isinstance(error.rewind, tuple):
            return CursorLost(text, field=field, rewind_to=error.rewind[0], sequence=error.rewind[1])
        return (CursorLost if error.reason == CursorLost.code else Rejected)(text, code=error.reason, field=field)

    def failed_ahead(self, error: RpcError | None) -> None:
        """An attempt that was to follow another request was refused, or lost if there is no error.

        That decides nothing: the other request may be the reason, or a node too old to know `after`.
        """
        self._is_open = False
        self._is_uncertain = error is None or _MEANINGS.get(error.code, _UNKNOWN_CODE)[0]

    def not_understood(self, why: str) -> ClientError:
        """The node did it, but this release cannot read the response: asking again would not help."""
        self._is_uncertain = True
        self._problem = f"{self.address}: {why}"
        return self._give_up().error

    def out_of_time(self, deadline_s: float) -> ClientError:
        """The error for a caller whose deadline has expired."""
        return self._give_up(f"no answer within {deadline_s:g} s").error

    def closed(self) -> ClientError:
        """The error for a caller whose client was closed."""
        return self._give_up("the client was closed").error

    def _give_up(self, reason: str = "") -> GiveUp:
        attempts = f"sent {self._attempts} time{'s' if self._attempts != 1 else ''}" if self._attempts else "never sent"
        parts = (reason, self._problem and f"last from {self._problem}", self._skip_reason)
        text = "; ".join(part for part in parts if part)
        found = f"{self.method}: {text or 'stopped'} ({attempts})"
        if self._kind is RetryKind.QUESTION:
            return GiveUp(NotCommitted(found, ASK_AGAIN))
        if not self.may_have_happened:
            advice = SEND_AGAIN.removesuffix(", with the same ids") if self._kind is RetryKind.ACT else SEND_AGAIN
            return GiveUp(NotCommitted(found, advice))
        which = "But an earlier attempt" if self._was_refused else "It"
        if self._kind is RetryKind.ACT:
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
        self._is_between_rounds = True
        longest_s = SEARCH_PAUSE_S_MAX if self._pauses < ELECTION_PAUSES else OUTAGE_PAUSE_S_MAX
        pause_s = self._pause(SEARCH_PAUSE_S, longest_s)
        if self._wants_leader and self.router.first_seeker(self) is not self:
            pause_s = FOLLOW_PAUSE_S * self.router.rng.uniform(0.5, 1.0)
        return Retry(pause_s, seeks_leader=self._wants_leader)

    def try_extend_pause(self) -> bool:
        """A pause of the search is over. Returns whether to add another, because the first effort does the asking."""
        first = self.router.first_seeker(self)
        if first is self or not first._is_between_rounds or self._pauses % FOLLOW_PAUSES_MAX == 0:
            return False
        self._pauses += 1
        return True

    def resume(self) -> None:
        """The pause is over: start with the leader if it has been found meanwhile."""
        self._is_between_rounds = False
        self.address = self.router.leader or self.address

    def end(self) -> None:
        """There will be no more attempts."""
        self.router.stop_seeking(self)
        self.router.pinned.pop(self, None)

    def _pause(self, first_s: float, longest_s: float) -> float:
        """Doubles from round to round, with jitter, so that many clients do not return at the same moment."""
        pause_s = min(longest_s, first_s * 2.0 ** min(self._pauses, 16))
        self._pauses += 1
        return pause_s * self.router.rng.uniform(0.5, 1.0)

    def _any_address(self) -> str:
        address = self.router.choose(set(), wants_leader=self._wants_leader)
        assert address is not None, "a router knows at least one address"
        return address


def is_final(error: RpcError) -> bool:
    """Whether another node would refuse the request too."""
    return _MEANINGS.get(error.code, _UNKNOWN_CODE)[1] is _NextStep.NEVER and not _is_too_new(error)


def _is_too_new(error: RpcError) -> bool:
    """Whether the node does not know the method, or a field that this client has checked."""
    return error.code == "method_not_found" or (error.code == "invalid" and bool(_UNKNOWN_FIELD.search(error.message)))


def _reword_for_attempt(message: str) -> str:
    """A node's message, reworded so that it is not read as a verdict on the payment."""
    return _NOTHING_WRITTEN.sub(lambda said: f"{'That' if said[1] == 'N' else 'that'} attempt was refused", message)
