"""The client for asyncio. It checks arguments, passes requests to lanes and attempts, and decodes the replies.

routing.py decides whether a request is retried and where it goes, lanes.py how events share requests. The blocking twin
in sync_client.py runs this one on its own loop.
"""

import asyncio
import hashlib
import os
import random
from collections.abc import AsyncIterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from types import TracebackType
from typing import Final, Self, Unpack, cast

import msgspec

from raftpay import operations as rows
from raftpay.client.answers import ACCESS_RESULTS, OPERATOR_RESULTS, Outcome, Outcomes
from raftpay.client.arguments import (
    ACCOUNT_EVENTS,
    TRANSFER_EVENTS,
    check_address,
    check_addresses,
    check_deadline,
    encode_ids,
    encode_params,
    invalid,
    listed,
)
from raftpay.client.attempts import carry
from raftpay.client.changes import PAGE_EVENTS, async_changes_of
from raftpay.client.connection import Connections
from raftpay.client.creating import Creation, add_reasons, check_known
from raftpay.client.doubts import Doubts
from raftpay.client.ids import ALL_ACCOUNTS, new_token
from raftpay.client.ledgers import KnownLedger
from raftpay.client.lookups import LOOKUP_LANES_MAX, SHARED_BYTES_MAX, LookupLane
from raftpay.client.options import Aim as Aim
from raftpay.client.options import How as How
from raftpay.client.paging import async_items_of
from raftpay.client.routing import Effort, Router
from raftpay.client.session import Session
from raftpay.client.transactions import TransactionCreation, TransactionOutcome, TransactionOutcomes
from raftpay.errors import ConfigError, ProtocolError, Rejected
from raftpay.indicators import Samples
from raftpay.ledger import (
    Account,
    AccountQuery,
    AccountRecord,
    AccountsQuery,
    BalanceRecord,
    Change,
    ChangePage,
    CreateAccountResult,
    CreateTransferResult,
    OperatorAction,
    OperatorResult,
    Page,
    Transaction,
    TransactionRecord,
    Transfer,
    TransferQuery,
    TransferRecord,
)
from raftpay.ledger.results import SettingResult
from raftpay.ledger.types import Right, Step
from raftpay.operations import (
    AccessInfo,
    Asked,
    Kind,
    Lookup,
    LostEvents,
    MemberList,
    NodeStatus,
    OpenBooks,
    Opening,
    Operation,
    Operations,
    Question,
    Read,
    Reply,
    Request,
    Role,
    StateDigest,
    TrialBalance,
)
from raftpay.wire.rpc import decode_value
from raftpay.wire.tls import call_any_node

DEADLINE_S: Final = 10.0
SILENCE_S_MAX: Final = 3.0
CLOSED: Final = "this client is closed: make a new one"


class AsyncClient:
    """An asyncio client of a raftpay cluster. It finds the leader, and retries where that is safe.

    Any number of tasks may share it, on one event loop at a time. Their concurrent transfers, chains and lookups
    travel in shared requests, so many tasks with one transfer each cost little more than one task with many. In a
    forked child, or once its loop is closed, it connects again on the loop that calls it.

    addresses: "host:port" of the nodes' client ports. List all nodes, and those of a standby to follow a switch.
    deadline_s: how long a call may take, retries included, unless the call sets its own deadline.
    silence_s_max: if a node sends nothing for this long while a reply is due, the client tries another one.
    certificate: `client-NAME.crt` from `raftpay cert client NAME`, with its key and `nodes-ca.crt` beside it; None for
        a cluster without TLS. It is read for each connection, so it may be replaced at any time. The constructor raises
        ConfigError if it cannot be used.
    token: from `raftpay access add`, instead of a client certificate; `certificate` is then the path of
        `nodes-ca.crt`. Or pass a file `NAME.token` as the certificate, with `nodes-ca.crt` beside it.
    zone: the zone in which this program runs. Queries that any node may answer (see `read`) go to the nodes of that
        zone in turn, and to others only if those fail.
    read: the default for queries: "linearizable", "local", or the age in seconds that an answer may have.
    lineage: `status().epoch.lineage` as an earlier run of your program saw it. Writes then raise BooksRestored if
        payments may have been lost since. By default that holds only from the client's first call on.

    A refused event raises nothing: check its Outcome. Calls raise NotCommitted (no attempt of this client took effect),
    OutcomeUnknown (it may have taken effect: send it again with the same ids) or Rejected (the request is invalid).
    These cover all attempts of this client with the same ids, but not those of other clients: see `sent_before`.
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
        lineage: int | None = None,
    ) -> None:
        self._zone = zone
        self._read = read
        self._addresses: Final = check_addresses(addresses)
        self._router = Router(self._addresses, random.Random())
        self.known: Final = KnownLedger(lineage)
        self._deadline_s = check_deadline(deadline_s)
        self._silence_s_max = check_deadline(silence_s_max)
        if token and certificate is None:
            raise ConfigError("a token is sent over TLS only: name `nodes-ca.crt` of the cluster as the certificate")
        self._secure = None if certificate is None else partial(call_any_node, certificate, token)
        if self._secure is not None:
            self._secure()
        shared = self._open_session, self._deadline_s
        refusals = partial(self._look_up, Operations.lookup_refusals, read="linearizable")
        # The blocking twin uses it, too.
        self.account_creation: Final = Creation(ACCOUNT_EVENTS, *shared)
        self.transfer_creation: Final = Creation(TRANSFER_EVENTS, *shared, partial(add_reasons, refusals))
        self.transaction_creation: Final = TransactionCreation(*shared)
        # Acts (method and parameters) that were sent and may have happened.
        self._doubts: Final = Doubts()
        # Created by the first call, which also ties the client to its event loop.
        self._session: Session | None = None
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
        await self._disconnect()

    async def create_accounts(
        self, accounts: Sequence[Account], *, deadline_s: float | None = None, sent_before: bool = False
    ) -> Outcomes[CreateAccountResult]:
        """Open accounts. Returns one Outcome for each, in order; sending the same again gives `exists`.

        More than 8,190 are sent in several requests, which keep their order.
        sent_before: as for create_transfers.
        """
        return await self.account_creation.create(accounts, deadline_s, sent_before=sent_before)

    async def create_transfers(
        self, transfers: Sequence[Transfer], *, deadline_s: float | None = None, sent_before: bool = False
    ) -> Outcomes[CreateTransferResult]:
        """Move money. Returns one Outcome for each transfer, in order; sending the same again gives `exists`.

        More than 8,190 are sent in several requests, which keep their order: each transfer can build on those before
        it. If any are LINKED or IMPORTED, such a list is Rejected, because these flags apply within one request.

        sent_before: pass True if another process or an earlier run may have sent some of these ids, as when a task
            is retried. The call then raises OutcomeUnknown instead of NotCommitted or Rejected.
        """
        return await self.transfer_creation.create(transfers, deadline_s, sent_before=sent_before)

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

    async def create_transactions(
        self, transactions: Sequence[Transaction], *, deadline_s: float | None = None, sent_before: bool = False
    ) -> TransactionOutcomes:
        """Make transactions, in order. Of each, all legs take effect or none; sending it again gives the same answer.

        sent_before: as for create_transfers.
        """
        creation = self.transaction_creation
        return cast(TransactionOutcomes, await creation.create(transactions, deadline_s, sent_before=sent_before))

    async def create_transaction(
        self, transaction: Transaction, *, deadline_s: float | None = None, sent_before: bool = False
    ) -> TransactionOutcome:
        """Make one transaction. Concurrent calls share requests."""
        return (await self.create_transactions([transaction], deadline_s=deadline_s, sent_before=sent_before))[0]

    async def reverse_transaction(
        self,
        transaction_id: str,
        target_id: str,
        metadata: dict[str, str] | None = None,
        *,
        deadline_s: float | None = None,
        sent_before: bool = False,
    ) -> TransactionOutcome:
        """Undo all legs of the transaction `target_id`, or none, with a new transaction that has the first id."""
        reversal = Transaction(transaction_id, metadata=metadata, reverses=target_id)
        return await self.create_transaction(reversal, deadline_s=deadline_s, sent_before=sent_before)

    async def update_account(
        self, account_id: str, metadata: Mapping[str, str | None], *, deadline_s: float | None = None
    ) -> Outcome[OperatorResult]:
        """Set keys of an account's metadata; None removes a key, and other keys stay. Raises like `operate`."""
        pairs = dict(metadata) if isinstance(metadata, Mapping) else metadata
        return _acted(
            await self._ask(Operations.update_account, rows.AccountUpdate(account_id, pairs), deadline_s=deadline_s)
        )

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
        request = rows.AccountAct(action, account_id, overdraft_limit)
        return _acted(await self._ask(Operations.operate, request, deadline_s=deadline_s))

    async def set_unit(self, code: str, decimals: int, *, deadline_s: float | None = None) -> None:
        """Record the decimals, 0 to 18, of a unit such as USDC. Safe to repeat. Raises Rejected if it has others."""
        _, refusal = await self._ask(Operations.set_unit, rows.NewUnit(code, decimals), deadline_s=deadline_s)
        if refusal == SettingResult.CONFLICT:
            raise invalid("decimals", f"{code} has others, which never change: see `raftpay unit list`")
        if refusal:
            raise Rejected("the ledger has 4,096 units, and records no more", code="limit")

    async def units(self, **how: Unpack[How]) -> dict[str, int]:
        """Return the recorded decimals by code, as `to_minor` and `to_decimal` take them."""
        try:
            return await self._ask(Operations.units, Question(), **how)
        except Rejected as error:
            if error.code != "unsupported":
                raise
            return {}  # None can be recorded while a node runs an older release.

    async def lookup_accounts(self, ids: Sequence[str], **how: Unpack[How]) -> list[AccountRecord | None]:
        """Return the account of each id, in order; None if there is none."""
        return await self._look_up(Operations.lookup_accounts, ids, **how)

    async def lookup_transfers(self, ids: Sequence[str], **how: Unpack[How]) -> list[TransferRecord | None]:
        """Return the transfer of each id, in order; None if there is none."""
        return await self._look_up(Operations.lookup_transfers, ids, **how)

    async def lookup_transactions(self, ids: Sequence[str], **how: Unpack[How]) -> list[TransactionRecord | None]:
        """Return the transaction of each id, in order; None if there is none, or it was refused."""
        return await self._look_up(Operations.lookup_transactions, ids, **how)

    async def lookup_refusals(self, ids: Sequence[str], **how: Unpack[How]) -> list[int]:
        """Return the number of the CreateTransferResult that spent each id, or 0 if none is known."""
        return await self._look_up(Operations.lookup_refusals, ids, **how)

    async def account_transfers(self, query: AccountQuery, **how: Unpack[How]) -> Page[TransferRecord]:
        """Return one page of an account's transfers. `iter_account_transfers` returns them all."""
        return await self._ask(Operations.account_transfers, rows.OfAccount(query), **how)

    async def account_balances(self, query: AccountQuery, **how: Unpack[How]) -> Page[BalanceRecord]:
        """Return one page of an account's balances after each transfer. `iter_account_balances` returns them all."""
        return await self._ask(Operations.account_balances, rows.OfAccount(query), **how)

    async def balance_at(self, account_id: str, time: int, **how: Unpack[How]) -> BalanceRecord | None:
        """Return the balances of an account at a time (nanoseconds since the epoch), or None if it did not exist."""
        return await self._ask(Operations.balance_at, rows.BalanceAt(account_id, time), **how)

    async def query_transfers(self, query: TransferQuery, **how: Unpack[How]) -> Page[TransferRecord]:
        """Return one page of the transfers that match the query.

        A page can be empty although later pages have matches: follow its cursor, or use `iter_transfers`.
        """
        return await self._ask(Operations.query_transfers, rows.OfTransfers(query), **how)

    async def list_accounts(self, query: AccountsQuery, **how: Unpack[How]) -> Page[AccountRecord]:
        """Return one page of the accounts, in order of creation. `iter_accounts` returns them all."""
        return await self._ask(Operations.list_accounts, rows.OfAccounts(query), **how)

    def iter_account_transfers(self, query: AccountQuery, **how: Unpack[How]) -> AsyncIterator[TransferRecord]:
        """Yield all matching transfers of one account. `query.limit` and the deadline apply to each page."""
        return async_items_of(self.account_transfers, query, how)

    def iter_account_balances(self, query: AccountQuery, **how: Unpack[How]) -> AsyncIterator[BalanceRecord]:
        """Yield the balances of one account after each matching transfer, page by page."""
        return async_items_of(self.account_balances, query, how)

    def iter_transfers(self, query: TransferQuery, **how: Unpack[How]) -> AsyncIterator[TransferRecord]:
        """Yield all transfers that match the query, page by page. Use this to search, as a page can be empty."""
        return async_items_of(self.query_transfers, query, how)

    def iter_accounts(self, query: AccountsQuery, **how: Unpack[How]) -> AsyncIterator[AccountRecord]:
        """Yield all accounts that match the query, in order of creation, page by page."""
        return async_items_of(self.list_accounts, query, how)

    def changes(
        self,
        after: str = "start",
        *,
        follow: bool = True,
        limit: int = PAGE_EVENTS,
        internal: bool = True,
        **how: Unpack[How],
    ) -> AsyncIterator[Change]:
        """Yield the ledger's events in order, and then wait for more. Continues on another node if one fails.

        after: the `cursor` of the last event that you have handled; "start"; "end" (as of the first iteration); or
            f"@{time_ns}", to begin with the first event of that time or later.
        follow: pass False to stop at the end. limit: events per request.
        internal: pass False to leave out raftpay's own events (`Change.is_internal`).

        Raises CursorLost if a restore has lost that event, and NotCommitted if no node answers within the deadline:
        call it again with your last cursor.
        """
        return async_changes_of(partial(self.changes_page, limit=limit, internal=internal, **how), after, follow=follow)

    async def changes_page(
        self,
        after: str = "start",
        *,
        wait_s: float = 0.0,
        limit: int = PAGE_EVENTS,
        internal: bool = True,
        **how: Unpack[How],
    ) -> ChangePage:
        """Return the next events after a cursor. Arguments and errors are those of `changes`.

        wait_s: if there are none yet, wait up to this long for one, in addition to the deadline.
        """
        # Waiting makes up for an answer that is a little old.
        read = how.get("read", 1.0 if wait_s and after != "end" and self._read == "linearizable" else self._read)
        deadline_s = check_deadline(self._deadline(how.get("deadline_s")))
        asked, address = rows.ChangesAfter(after, limit, read=read), check_address(how.get("address"))
        tail = self._open_session().tail
        return await tail.page(asked, wait_s=wait_s, deadline_s=deadline_s, address=address, internal=internal)

    async def trial_balance(self, **how: Unpack[How]) -> TrialBalance:
        """Return the totals over all accounts, a line per currency. Debits and credits must be equal."""
        return await self._ask(Operations.trial_balance, Question(), **how)

    async def state_digest(self, *, index: int | None = None, **aim: Unpack[Aim]) -> StateDigest:
        """Return the digest of one node's whole state, to compare nodes: at equal indexes digests are equal.

        index: the lowest log index that the node must have applied.
        """
        return await self._ask(Operations.state_digest, rows.DigestAt(index), **aim)

    async def status(self, **aim: Unpack[Aim]) -> NodeStatus:
        """Return how a node sees itself and the cluster: the node at `address`, or any of the live ledger."""
        return await self._ask(Operations.status, Request(), **aim)

    async def indicators(self, *, after_s: float = 0.0, **aim: Unpack[Aim]) -> Samples:
        """Return a node's indicators, a sample for each second of the last 15 minutes, or those later than after_s."""
        return await self._ask(Operations.indicators, rows.SamplesAfter(after_s), **aim)

    async def members(self, **aim: Unpack[Aim]) -> MemberList:
        """Return the members of the cluster as a node sees them: the node at `address`, or a live one."""
        return await self._ask(Operations.members, Request(), **aim)

    async def add_member(self, name: str, *, peer: str, client: str, deadline_s: float | None = None) -> int:
        """Add a node, with its two addresses. It receives the log, and votes once it has caught up.

        Returns the index of the log entry.

        If it may have happened, it is not retried but raises OutcomeUnknown: look at the members.
        """
        return (await self._ask(Operations.add_member, rows.NewMember(name, peer, client), deadline_s=deadline_s)).index

    async def remove_member(self, name: str, *, deadline_s: float | None = None) -> int:
        """Remove a node, alive or dead; a leader hands over first. Returns and raises the same as add_member."""
        return (await self._ask(Operations.remove_member, rows.OldMember(name), deadline_s=deadline_s)).index

    async def hand_over(self, name: str, *, deadline_s: float | None = None) -> int:
        """Make that voter the leader and return its term. Safe to repeat. Raises Rejected if it cannot take over."""
        return await self._ask(Operations.hand_over, rows.OldMember(name), deadline_s=deadline_s)

    async def opening(self, *, deadline_s: float | None = None) -> Opening:
        """Return what `open_books` will do."""
        return await self._ask(Operations.opening, Request(), deadline_s=deadline_s)

    async def open_books(self, *, replaces: int | None = None, deadline_s: float | None = None) -> None:
        """Open a restored ledger: from then on it takes writes, and holds that have fallen due expire.

        Unless it is a test copy, that closes the cluster that it was restored from for good (`opening().predecessor`).
        replaces: that cluster's bootstrap id; needed if it cannot be seen to be down.
        """
        # Nodes of release 0.1 take no parameter.
        asked = cast(OpenBooks, Request()) if replaces is None else OpenBooks(replaces)
        await self._ask(Operations.open_books, asked, deadline_s=deadline_s)

    async def take_over(self, *, accepts_loss: bool = False, deadline_s: float | None = None) -> None:
        """Let a standby replace the cluster that it follows, which becomes read-only for good.

        accepts_loss: continue without what the other cluster has not backed up, because it is gone or cut off.
        """
        await self._ask(Operations.take_over, rows.TakeOver(accepts_loss), deadline_s=deadline_s)

    async def replay(self, steps: Sequence[Step], *, planned_at: int) -> tuple[int, bytes]:
        """Bring back lost events, for `raftpay reconcile --apply`. Returns the time, and a number for each event."""
        return await self._ask(Operations.replay, LostEvents([*steps], planned_at))

    async def admit_writes(self, *, deadline_s: float | None = None) -> None:
        """Let all gateways take writes again after a loss, as `raftpay admit` does. Safe to repeat."""
        await self._ask(Operations.admit_writes, Request(), deadline_s=deadline_s)

    async def list_access(self, **how: Unpack[How]) -> list[AccessInfo]:
        """Return the access list, in the order in which names were added."""
        return await self._ask(Operations.list_access, Question(), **how)

    async def add_access(
        self,
        name: str,
        role: Role,
        *,
        accounts: str = ALL_ACCOUNTS,
        without: Sequence[Right] = (),
        token: str = "",
        deadline_s: float | None = None,
    ) -> str:
        """Grant a role to a person or program, and return its token. The cluster stores only the token's hash.

        accounts: limits the role to accounts whose ids begin with this. Leave it out for all accounts: "" is refused.
        without: rights to withhold from such a payer: "capture" (to post or void holds in its favour), "metadata" (to
            change that of its accounts).
        token: one from `raftpay.client.ids.new_token`, if you want to store it before it becomes valid.

        Raises Rejected if the name has or had access. After OutcomeUnknown, remove the name and choose another.
        """
        if accounts is ALL_ACCOUNTS:
            accounts = ""
        elif not accounts:
            raise invalid("accounts", f"found {accounts!r}, expected the start of account ids; leave it out for all")
        token = token or new_token(name)
        sent = name, role, hashlib.sha256(token.encode()).digest(), accounts
        request = rows.NarrowAccess(*sent, (*without,)) if without else cast(rows.NarrowAccess, rows.NewAccess(*sent))
        _, number = await self._ask(Operations.add_access, request, deadline_s=deadline_s)
        check_known(ACCESS_RESULTS, bytes([number]))
        result = ACCESS_RESULTS.members[number]
        if not result.is_ok:
            raise Rejected(f"{name}: {result.wire_name}. {result.sentence}")
        return token

    async def remove_access(self, name: str, *, deadline_s: float | None = None) -> None:
        """Revoke a name's access for good, by token and by certificate. Open connections lose it at once."""
        await self._ask(Operations.remove_access, rows.OldAccess(name), deadline_s=deadline_s)

    def _open_session(self) -> Session:
        session = self._session
        if self._is_closed:
            raise Rejected(CLOSED, code="usage")
        if session is not None:
            is_inherited = session.process != os.getpid()
            if not is_inherited and session.loop is asyncio.get_running_loop():
                return session
            if not is_inherited and not session.loop.is_closed():
                raise Rejected(
                    "this client is in use on another event loop: make one for each loop, or use raftpay.Client",
                    code="usage",
                )
            for lane in session.lanes.values():
                lane.doubt_all()
            session.finalizer()
            self._router = self._router.afresh()
        self._session = Session(
            self,
            self._router,
            partial(Connections, secure=self._secure, known=self.known, given=self._addresses),
            silence_s_max=self._silence_s_max,
            zone=self._zone,
            creations=(self.account_creation, self.transfer_creation, self.transaction_creation),
        )
        return self._session

    async def _disconnect(self) -> None:
        """Close the connections. Unless the client is closed, its next call opens new ones."""
        session, self._session = self._session, None
        if session is None:
            return
        if session.process == os.getpid() and session.loop is asyncio.get_running_loop():
            session.finalizer.detach()
            await session.close()
        else:
            session.finalizer()

    def _deadline(self, deadline_s: float | None) -> float:
        return self._deadline_s if deadline_s is None else deadline_s

    async def _look_up(
        self,
        operation: Operation[Lookup, list[Reply]],
        ids: Sequence[str],
        *,
        read: Read | None = None,
        address: str | None = None,
        deadline_s: float | None = None,
    ) -> list[Reply]:
        session = self._open_session()
        request = Lookup(listed(ids, "ids", str), read=self._read if read is None else read)
        batch, key = encode_ids(operation, request), (operation.name, request.read)
        lane = session.lookups.get(key)
        if lane is None and len(session.lookups) < LOOKUP_LANES_MAX:
            lane = session.lookups[key] = LookupLane(operation, session.connections, self._router, request.read)
        # An empty lookup asks something else: whether there is a leader.
        if lane is None or address is not None or not 0 < len(batch.body) <= SHARED_BYTES_MAX:
            return await self._ask(operation, request, read=read, address=address, deadline_s=deadline_s)
        deadline_s = check_deadline(self._deadline(deadline_s))
        if request.read != "linearizable":
            session.neighbours.look()
        return await lane.finish(lane.send(batch, deadline_s))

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
        effort.is_local = read == "local"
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


def _acted(reply: tuple[int, int]) -> Outcome[OperatorResult]:
    timestamp, number = reply
    check_known(OPERATOR_RESULTS, bytes([number]))
    return Outcome(OPERATOR_RESULTS.members[number], timestamp)
