"""The client for asyncio. It checks arguments, passes requests to lanes and attempts, and decodes the replies.

routing.py decides whether a request is retried and where it goes, lanes.py how events share requests. The blocking twin
in sync_client.py runs this one on its own loop.
"""

import asyncio
import hashlib
import random
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from types import TracebackType
from typing import Any, Final, Self, TypedDict, Unpack

import msgspec

from raftpay.client.answers import ACCESS_RESULTS, OPERATOR_RESULTS, Outcome, Outcomes
from raftpay.client.arguments import (
    ACCOUNT_EVENTS,
    TRANSFER_EVENTS,
    check_address,
    check_addresses,
    check_deadline,
    encode_params,
    listed,
)
from raftpay.client.attempts import carry
from raftpay.client.connection import Connections, Patience
from raftpay.client.creating import Creation, check_known
from raftpay.client.doubts import Doubts
from raftpay.client.ids import ALL_ACCOUNTS, new_token
from raftpay.client.inquiry import Inquiry
from raftpay.client.lanes import Lane
from raftpay.client.neighbours import Neighbours
from raftpay.client.routing import Effort, Router
from raftpay.errors import ConfigError, ProtocolError, Rejected
from raftpay.ledger import (
    Account,
    AccountQuery,
    AccountRecord,
    AccountsQuery,
    BalanceRecord,
    CreateAccountResult,
    CreateTransferResult,
    OperatorAction,
    OperatorResult,
    Page,
    Transfer,
    TransferQuery,
    TransferRecord,
)
from raftpay.operations import (
    AccessInfo,
    AccountAct,
    Asked,
    BalanceAt,
    DigestAt,
    Kind,
    Lookup,
    MemberList,
    NewAccess,
    NewMember,
    NodeStatus,
    OfAccount,
    OfAccounts,
    OfTransfers,
    OldAccess,
    OldMember,
    Opening,
    Operation,
    Operations,
    Question,
    Read,
    Reply,
    Request,
    Role,
    StateDigest,
    TakeOver,
    TrialBalance,
)
from raftpay.wire.rpc import decode_value
from raftpay.wire.tls import Call, call_any_node

DEADLINE_S: Final = 10.0
SILENCE_S_MAX: Final = 3.0
# A follower takes about as long to notice that its leader is gone.
SUSPICION_S: Final = 0.4
QUESTIONS_IN_FLIGHT_MAX: Final = 64


class Aim(TypedDict, total=False):
    """Options of every query.

    address: the only node to ask, once. deadline_s: for this call.
    """

    address: str | None
    deadline_s: float | None


class How(Aim, total=False):
    """Options of queries about the books.

    read: "linearizable" (the default) sees everything that was answered before the call. A number of seconds: the
        answer may lack what was answered within so long before the call, so that a near node can usually give it
        without asking the leader. "local" returns what one node knows, however old.
    """

    read: Read


class _Session:
    """A client's state on its event loop: connections, and a lane for each kind of event."""

    # Any: differs between the kinds of events.
    def __init__(
        self,
        router: Router,
        creations: Sequence[Creation[Any, Any]],
        silence_s_max: float,
        secure: Callable[[], Call] | None,
        zone: str,
    ) -> None:
        self.loop: Final = asyncio.get_running_loop()
        patience = Patience(silence_s_max, SUSPICION_S, on_silence=lambda silent: self.inquiry.begin(silent))
        self.connections: Final = Connections(patience, secure)
        self.inquiry: Final = Inquiry(self.connections, router)
        self.neighbours: Final = Neighbours(zone, self.connections, router)
        self.lanes: Final = {
            creation: Lane(creation.kind.operation, self.connections, router, creation.doubts) for creation in creations
        }
        self.questions: Final = asyncio.Semaphore(QUESTIONS_IN_FLIGHT_MAX)

    async def close(self) -> None:
        for lane in self.lanes.values():
            await lane.close()
        await self.inquiry.close()
        await self.neighbours.close()
        await self.connections.close()


class AsyncClient:
    """Talks to a raftpay cluster from one event loop. Any number of its tasks may use it at once.

    Concurrent calls of create_transfers (and of create_accounts) share requests, so many tasks with one transfer each
    are nearly as cheap as one task with many.

    addresses: "host:port" of the nodes' client ports. One is enough to find the leader; list all, in case some are
        down.
    deadline_s: how long a call may take, retries included, unless the call sets its own deadline.
    silence_s_max: if a node sends nothing for so long while a reply is due, the client turns to another one.
    certificate: `client-NAME.crt` as created by `raftpay cert client NAME`, with its key and `nodes-ca.crt` beside it;
        None for a cluster without TLS. It is read for each connection, so it may be replaced at any time. Raises
        ConfigError here if it cannot be used.
    token: as printed by `raftpay access add`, instead of a certificate of your own; `certificate` is then the path of
        `nodes-ca.crt`. A file `NAME.token` containing a token, with `nodes-ca.crt` beside it, works as a certificate,
        too.
    zone: where this program runs, if the cluster file says in which zone each node stands. Queries that any node may
        answer (`read`) then go to the nodes of this zone in turn, and to others only if those fail.
    read: how queries read that do not say it themselves, see `How`.

    Calls raise only these: NotCommitted (it did not happen: send it again), OutcomeUnknown (it may have happened: send
    the same again, under the same ids) and Rejected (the request is invalid; the message names the field). Each is true
    of all calls of this client, not only of the one that raises it.
    A refused event raises nothing: see its Outcome.
    """

    def __init__(
        self,
        addresses: Sequence[str],
        *,
        deadline_s: float = DEADLINE_S,
        silence_s_max: float = SILENCE_S_MAX,
        certificate: Path | str | None = None,
        token: str = "",
        zone: str = "",
        read: Read = "linearizable",
    ) -> None:
        self._zone = zone
        self._read = read
        self._router = Router(check_addresses(addresses), random.Random())
        self._deadline_s = check_deadline(deadline_s)
        self._silence_s_max = check_deadline(silence_s_max)
        if token and certificate is None:
            raise ConfigError("a token is sent over TLS only: name `nodes-ca.crt` of the cluster as the certificate")
        self._secure = None if certificate is None else partial(call_any_node, certificate, token)
        if self._secure is not None:
            self._secure()
        # The blocking twin uses it, too.
        self.account_creation: Final = Creation(ACCOUNT_EVENTS, self._open_lane)
        self.transfer_creation: Final = Creation(TRANSFER_EVENTS, self._open_lane)
        # Acts (method and parameters) that were sent and may have happened.
        self._doubts: Final = Doubts()
        # Created by the first call, which also ties the client to its event loop.
        self._session: _Session | None = None
        self._is_closed = False

    async def __aenter__(self) -> Self:
        self._open_session()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()

    async def close(self) -> None:
        """Close the connections. Calls in progress raise NotCommitted or OutcomeUnknown, whichever is true."""
        self._is_closed = True
        if self._session is not None:
            await self._session.close()

    async def create_accounts(
        self, accounts: Sequence[Account], *, deadline_s: float | None = None, sent_before: bool = False
    ) -> Outcomes[CreateAccountResult]:
        """Open accounts. Returns one Outcome for each, in order; sending the same again gives `exists`.

        More than BATCH_EVENTS_MAX are sent in several requests, which keep their order.
        sent_before: as for create_transfers.
        """
        return await self.account_creation.create(accounts, self._deadline(deadline_s), sent_before=sent_before)

    async def create_transfers(
        self, transfers: Sequence[Transfer], *, deadline_s: float | None = None, sent_before: bool = False
    ) -> Outcomes[CreateTransferResult]:
        """Move money. Returns one Outcome for each transfer, in order; sending the same again gives `exists`.

        More than BATCH_EVENTS_MAX are sent in several requests, which keep their order: each transfer can build on
        those before it. If any are LINKED or IMPORTED, they are Rejected instead, because these flags apply within one
        request.

        sent_before: another client, or an earlier run of the program, may have sent some of these ids. Errors then
            never claim that the transfers did not happen: OutcomeUnknown replaces NotCommitted and Rejected.
        """
        return await self.transfer_creation.create(transfers, self._deadline(deadline_s), sent_before=sent_before)

    async def create_account(
        self, account: Account, *, deadline_s: float | None = None, sent_before: bool = False
    ) -> Outcome[CreateAccountResult]:
        """Open one account."""
        return (await self.create_accounts([account], deadline_s=deadline_s, sent_before=sent_before))[0]

    async def create_transfer(
        self, transfer: Transfer, *, deadline_s: float | None = None, sent_before: bool = False
    ) -> Outcome[CreateTransferResult]:
        """Make one transfer. Concurrent calls from many tasks share requests."""
        return (await self.create_transfers([transfer], deadline_s=deadline_s, sent_before=sent_before))[0]

    async def operate(
        self,
        action: OperatorAction,
        account_id: str,
        overdraft_limit: int = 0,
        *,
        deadline_s: float | None = None,
    ) -> Outcome[OperatorResult]:
        """Freeze or unfreeze an account, or change its overdraft limit (minor units).

        An action carries no id. If it may have happened, it is not retried but raises OutcomeUnknown at once: a retry
        could overtake a later action. Look at the account before sending it again.
        """
        request = AccountAct(action, account_id, overdraft_limit)
        timestamp, number = await self._ask(Operations.operate, request, deadline_s=deadline_s)
        check_known(OPERATOR_RESULTS, bytes([number]))
        return Outcome(OPERATOR_RESULTS.members[number], timestamp)

    async def lookup_accounts(self, ids: Sequence[str], **how: Unpack[How]) -> list[AccountRecord | None]:
        """Return the account of each id, in order; None if there is none."""
        return await self._ask(Operations.lookup_accounts, Lookup(listed(ids, "ids", str)), **how)

    async def lookup_transfers(self, ids: Sequence[str], **how: Unpack[How]) -> list[TransferRecord | None]:
        """Return the transfer of each id, in order; None if there is none."""
        return await self._ask(Operations.lookup_transfers, Lookup(listed(ids, "ids", str)), **how)

    async def account_transfers(self, query: AccountQuery, **how: Unpack[How]) -> Page[TransferRecord]:
        """Return a page of one account's transfers. For the next page, set the query's cursor to this page's."""
        return await self._ask(Operations.account_transfers, OfAccount(query), **how)

    async def account_balances(self, query: AccountQuery, **how: Unpack[How]) -> Page[BalanceRecord]:
        """Return a page of the balances that one account had after each of its transfers."""
        return await self._ask(Operations.account_balances, OfAccount(query), **how)

    async def balance_at(self, account_id: str, time: int, **how: Unpack[How]) -> BalanceRecord | None:
        """Return the balances of an account at a time (nanoseconds since the epoch), or None if it did not exist."""
        return await self._ask(Operations.balance_at, BalanceAt(account_id, time), **how)

    async def query_transfers(self, query: TransferQuery, **how: Unpack[How]) -> Page[TransferRecord]:
        """Return a page of the transfers that match every field set in the query."""
        return await self._ask(Operations.query_transfers, OfTransfers(query), **how)

    async def list_accounts(self, query: AccountsQuery, **how: Unpack[How]) -> Page[AccountRecord]:
        """Return a page of the accounts, in order of creation."""
        return await self._ask(Operations.list_accounts, OfAccounts(query), **how)

    async def trial_balance(self, **how: Unpack[How]) -> TrialBalance:
        """Return the totals over all accounts, a line per currency. Debits and credits must be equal."""
        return await self._ask(Operations.trial_balance, Question(), **how)

    async def state_digest(self, *, index: int | None = None, **aim: Unpack[Aim]) -> StateDigest:
        """Return the digest of one node's whole state, to compare nodes: at equal indexes digests are equal.

        index: the lowest log index that the node must have applied.
        """
        return await self._ask(Operations.state_digest, DigestAt(index), **aim)

    async def status(self, **aim: Unpack[Aim]) -> NodeStatus:
        """Return how a node sees itself and the cluster: the node at `address`, or any that replies."""
        return await self._ask(Operations.status, Request(), **aim)

    async def members(self, **aim: Unpack[Aim]) -> MemberList:
        """Return the members of the cluster as a node sees them: the node at `address`, or any that replies."""
        return await self._ask(Operations.members, Request(), **aim)

    async def add_member(self, name: str, *, peer: str, client: str, deadline_s: float | None = None) -> int:
        """Add a node, with its two addresses. It receives the log, and votes once it has caught up.

        Returns the index of the log entry.

        If it may have happened, it is not retried but raises OutcomeUnknown: look at the members.
        """
        return (await self._ask(Operations.add_member, NewMember(name, peer, client), deadline_s=deadline_s)).index

    async def remove_member(self, name: str, *, deadline_s: float | None = None) -> int:
        """Remove a node, alive or dead; a leader hands over first. Returns and raises the same as add_member."""
        return (await self._ask(Operations.remove_member, OldMember(name), deadline_s=deadline_s)).index

    async def opening(self, *, deadline_s: float | None = None) -> Opening:
        """Return what `open_books` will do."""
        return await self._ask(Operations.opening, Request(), deadline_s=deadline_s)

    async def open_books(self, *, deadline_s: float | None = None) -> None:
        """Open restored books: from then on they take writes, and holds that have fallen due expire."""
        await self._ask(Operations.open_books, Request(), deadline_s=deadline_s)

    async def take_over(self, *, accepts_loss: bool = False, deadline_s: float | None = None) -> None:
        """Let a standby replace the cluster that it follows, whose books are closed for good. Afterwards it is open.

        accepts_loss: go on without what the other cluster has not backed up, because it is gone or cut off.
        """
        await self._ask(Operations.take_over, TakeOver(accepts_loss), deadline_s=deadline_s)

    async def list_access(self, **how: Unpack[How]) -> list[AccessInfo]:
        """Return the access list, in the order in which names were added."""
        return await self._ask(Operations.list_access, Question(), **how)

    async def add_access(
        self, name: str, role: Role, *, accounts: str = ALL_ACCOUNTS, token: str = "", deadline_s: float | None = None
    ) -> str:
        """Give a role to a person or program, and return the token by which it is known. Nobody else keeps the token.

        accounts: limits the role to accounts whose ids begin with this. Leave it out for all accounts: an empty text is
        refused. token: from `new_token`, if you want to store it before it is valid.
        Rejected if the name has or had access. After OutcomeUnknown remove it, and choose another name.
        """
        if accounts is ALL_ACCOUNTS:
            accounts = ""
        elif not accounts:
            raise Rejected(f"accounts: found {accounts!r}, expected the start of account ids; leave it out for all")
        token = token or new_token(name)
        request = NewAccess(name, role, hashlib.sha256(token.encode()).digest(), accounts)
        _, number = await self._ask(Operations.add_access, request, deadline_s=deadline_s)
        check_known(ACCESS_RESULTS, bytes([number]))
        result = ACCESS_RESULTS.members[number]
        if not result.is_ok:
            raise Rejected(f"{name}: {result.wire_name}. {result.sentence}")
        return token

    async def remove_access(self, name: str, *, deadline_s: float | None = None) -> None:
        """Take access back for ever, by token and by certificate. Open connections lose it at once."""
        await self._ask(Operations.remove_access, OldAccess(name), deadline_s=deadline_s)

    def _open_session(self) -> _Session:
        session = self._session
        if self._is_closed:
            raise Rejected("this client is closed: make a new one")
        if session is None:
            creations = (self.account_creation, self.transfer_creation)
            session = self._session = _Session(self._router, creations, self._silence_s_max, self._secure, self._zone)
        elif session.loop is not asyncio.get_running_loop():
            raise Rejected("this client belongs to another event loop: make one for each loop, or use raftpay.Client")
        return session

    def _open_lane(self, creation: Creation[Any, Any]) -> Lane:  # Any: as in _Session
        return self._open_session().lanes[creation]

    def _deadline(self, deadline_s: float | None) -> float:
        return self._deadline_s if deadline_s is None else deadline_s

    async def _ask(
        self,
        operation: Operation[Asked, Reply],
        request: Asked,
        *,
        read: Read | None = None,
        address: str | None = None,
        deadline_s: float | None = None,
    ) -> Reply:
        session = self._open_session()
        read = self._read if read is None else read
        if isinstance(request, Question):
            request = msgspec.structs.replace(request, read=read)
        params = encode_params(operation, request)
        deadline_s = check_deadline(self._deadline(deadline_s))
        # Actions go to the leader, and so do queries about the books, unless any node may answer them.
        wants_leader = operation.kind is Kind.ACT or (operation.is_about_books and read == "linearizable")
        if not wants_leader and address is None:
            session.neighbours.look()
        effort = Effort(
            operation.name, operation.kind, self._router, wants_leader=wants_leader, aimed=check_address(address)
        )
        # Identifies an action, which carries no id: equal actions have equal parameters.
        act = [f"{operation.name} {bytes(params).hex()}"] if operation.kind is Kind.ACT else []
        if self._doubts.has_any(act):
            effort.doubt()
        try:
            async with asyncio.timeout(deadline_s), session.questions:
                response = await carry(session.connections, effort, lambda: params)
            answer = decode_value(operation.reply_decoder, response.result)
        except TimeoutError:
            raise effort.out_of_time(deadline_s) from None
        except ProtocolError as error:
            raise effort.not_understood(f"the answer cannot be read: {error}") from error
        finally:
            if effort.may_have_happened:
                self._doubts.add(act)
        self._doubts.settle(act)
        return answer
