"""A node that keeps to the client protocol and to a script: a real ledger, one process, failures on demand.

The script says for each request, by its number, what shall befall it. Everything that happens can be waited for.

A real node cannot be made to fail at a chosen request. The node of tests/client/peer.py can, but it has no ledger, and
these tests check balances and the register of paid files.
"""

import asyncio
import re
import threading
import time
from collections.abc import Callable
from enum import Enum, auto
from types import TracebackType
from typing import Self

import msgspec

from raftpay.core.ledger.ledger import Ledger
from raftpay.core.ledger.slices import run_slices
from raftpay.model import Account, AccountQuery, Command, CreateAccounts, CreateTransfers, Transfer, TransferQuery
from raftpay.model.protocol import LedgerClock, NodeStatus, Welcome
from raftpay.model.protocol.status import HistoryInfo
from raftpay.payment_files.register import FILES
from raftpay.support.wire.rpc import RpcDecoder, RpcRequest, array_length, encode_error, encode_response

WAIT_S = 20.0

# What is in each request by which `pay` writes or reads its notes.
_NOTES = (b"ids:", FILES.encode(), b"file:", b"name:", b"run:", b"done:", b"like:", b"through:", b"#N/A")
# And in those by which it looks for payments of release a4edf80.
_DERIVED = re.compile(rb"-8[0-9a-f]{3}-[89ab][0-9a-f]{3}-")
_LOOKUP = msgspec.msgpack.Decoder(tuple[list[str], str])
_PARAMS = msgspec.msgpack.Decoder(list[bytes])
_ACCOUNTS = msgspec.msgpack.Decoder(list[Account])
_TRANSFERS = msgspec.msgpack.Decoder(list[Transfer])


class Fate(Enum):
    """What befalls a request."""

    ANSWER = auto()
    # The connection is closed, before or after the request took effect.
    DROP_BEFORE = auto()
    DROP_AFTER = auto()
    # Nothing happens until `release`; then it takes effect and is answered. Or it takes effect, and the answer waits.
    HOLD_BEFORE = auto()
    HOLD_AFTER = auto()
    # The connection is closed, and the request takes effect at the next `deliver`, when its sender may be long gone.
    LATE = auto()
    # It is answered with an error of the protocol.
    UNAVAILABLE = auto()
    UNKNOWN = auto()
    INVALID = auto()
    RESTORED = auto()
    # It is never answered.
    SILENCE = auto()


Script = Callable[[int], Fate]


def _search_of(request: RpcRequest) -> TransferQuery:
    return msgspec.msgpack.decode(request.params, type=tuple[TransferQuery, str])[0]


class ScriptedNode:
    """with ScriptedNode(lambda number: Fate.ANSWER) as node: … node.address … The first request has the number 1."""

    def __init__(self, script: Script = lambda _: Fate.ANSWER) -> None:
        self.script = script
        # What `pay` notes in its register of files, and what it looks up, is not counted and goes well.
        self.are_notes_scripted = False
        # How far the ledger's time is ahead of the clock.
        self.ahead_ns = 0
        # The ledger time up to which history is missing, or 0.
        self._missing_until_ns = 0
        self.offset_minutes: int | None = None
        # How many of the next queries for the time are refused.
        self.clock_refusals = 0
        self._late: list[RpcRequest] = []
        self.ledger = Ledger()
        self.address = ""
        self.requests = 0
        # Of the latest request that the script was asked about.
        self.params, self.fate = b"", Fate.ANSWER
        self.connections = 0
        # Items of requests that were held, ever.
        self.held_items = 0
        # Ids of transfers in the order in which the ledger took them in.
        self.created: list[str] = []
        self._changed = threading.Condition()
        self._loop = asyncio.new_event_loop()
        self.losses = []
        self._released: asyncio.Event | None = None
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._stop: asyncio.Event | None = None

    @property
    def lacks_history(self) -> bool:
        """As after a lazy restore. A search in the time before it, which a real node would let wait, is refused."""
        return self._missing_until_ns > 0

    @lacks_history.setter
    def lacks_history(self, is_missing: bool) -> None:
        self._missing_until_ns = time.time_ns() + self.ahead_ns if is_missing else 0

    def __enter__(self) -> Self:
        self._thread.start()
        self.wait(lambda: self.address != "", "the node listens")
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        assert self._stop is not None
        self._loop.call_soon_threadsafe(self._stop.set)
        self._thread.join(WAIT_S)
        assert not self._thread.is_alive()

    def wait(self, is_so: Callable[[], bool], what: str) -> None:
        """Wait until something is so; it is asked anew whenever something happened here."""
        with self._changed:
            assert self._changed.wait_for(is_so, WAIT_S), f"{what}: not within {WAIT_S} s"

    def release(self) -> None:
        """Let go of the requests that are held, and of all to come."""
        assert self._released is not None
        self._loop.call_soon_threadsafe(self._released.set)

    def deliver(self) -> None:
        """Let the late requests take effect. On the node's own thread, or when nothing is asked of it."""
        late, self._late = self._late, []
        for request in late:
            self._apply(request)

    def _run(self) -> None:
        with asyncio.Runner(loop_factory=lambda: self._loop) as runner:
            runner.run(self._serve())

    async def _serve(self) -> None:
        self._stop, self._released = asyncio.Event(), asyncio.Event()
        server = await asyncio.start_server(self._connected, "127.0.0.1", 0)
        host, port = server.sockets[0].getsockname()
        self._note(address=f"{host}:{port}")
        await self._stop.wait()
        server.close()
        others = asyncio.all_tasks() - {asyncio.current_task()}
        for task in others:
            task.cancel()
        await asyncio.gather(*others, return_exceptions=True)

    def _note(self, *, address: str = "", requests: int = 0, connections: int = 0, held_items: int = 0) -> None:
        with self._changed:
            self.address = address or self.address
            self.requests += requests
            self.connections += connections
            self.held_items += held_items
            self._changed.notify_all()

    async def _connected(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._note(connections=1)
        decoder = RpcDecoder()
        tasks: set[asyncio.Task[None]] = set()
        try:
            while data := await reader.read(1 << 16):
                for sent in decoder.feed(data):
                    assert isinstance(sent, RpcRequest)
                    message = RpcRequest(sent.message_id, sent.method.partition("@")[0], sent.params)
                    if message.method == "greet":
                        writer.write(encode_response(message.message_id, Welcome(standing="live", cluster_id="pay")))
                        continue
                    if message.method == "lookup_refusals":
                        reasons = run_slices(self.ledger.queries.lookup_refusals(_LOOKUP.decode(message.params)[0]))
                        writer.write(encode_response(message.message_id, reasons))
                        continue
                    if message.method == "units":
                        writer.write(encode_response(message.message_id, {}))
                        continue
                    if message.method == "losses":
                        writer.write(encode_response(message.message_id, self.losses))
                        continue
                    if message.method == "clock":
                        writer.write(self._tell_time(message))
                        continue
                    if message.method == "status":
                        writer.write(encode_response(message.message_id, self._status()))
                        continue
                    if message.method == "members":
                        writer.write(encode_error(message.message_id, "method_not_found", "no part of the script"))
                        continue
                    if message.method == "query_transfers" and _search_of(message).time_from < self._missing_until_ns:
                        writer.write(encode_error(message.message_id, "invalid", "a search would wait for history"))
                        continue
                    tasks.add(asyncio.create_task(self._meet(message, self._fate(message), writer)))
        except ConnectionError, asyncio.CancelledError:
            # The client has gone, or the node goes.
            pass
        finally:
            writer.close()
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
            self._note(connections=-1)

    def _status(self) -> NodeStatus:
        """Only `history` has a meaning. The other required fields are empty."""
        required = (field for field in msgspec.structs.fields(NodeStatus) if field.required)
        empty = {field.name: {str: "", bool: False}.get(field.type, 0) for field in required}
        empty |= {"role": "leader", "leader": None, "leader_address": None, "peers": []}
        return NodeStatus(**empty, history=HistoryInfo(segments=2, missing=1) if self.lacks_history else None)

    def _tell_time(self, request: RpcRequest) -> bytes:
        if self.clock_refusals:
            self.clock_refusals -= 1
            return encode_error(request.message_id, "invalid", "as the script says")
        clock = LedgerClock(time.time_ns() + self.ahead_ns, self.offset_minutes or 0, self.offset_minutes is not None)
        return encode_response(request.message_id, clock)

    def _fate(self, request: RpcRequest) -> Fate:
        params = bytes(request.params)
        is_search = request.method == "lookup_transfers" and _DERIVED.search(params)
        is_search = is_search or request.method == "query_transfers"
        if not self.are_notes_scripted and (is_search or any(word in params for word in _NOTES)):
            return Fate.ANSWER
        self._note(requests=1)
        self.params = params
        self.fate = self.script(self.requests)
        return self.fate

    async def _meet(self, request: RpcRequest, fate: Fate, writer: asyncio.StreamWriter) -> None:
        assert self._released is not None
        if fate is Fate.SILENCE:
            return
        if fate in (Fate.UNAVAILABLE, Fate.UNKNOWN, Fate.INVALID, Fate.RESTORED):
            writer.write(encode_error(request.message_id, fate.name.lower(), "as the script says"))
            return
        is_query = request.method.startswith(("lookup", "account_transfers", "query_transfers"))
        if fate in (Fate.DROP_BEFORE, Fate.LATE):
            if fate is Fate.LATE and not is_query:
                self._late.append(request)
            writer.close()
            return
        if fate is Fate.HOLD_BEFORE:
            (items,) = _PARAMS.decode(request.params)
            self._note(held_items=array_length(items))
            await self._released.wait()
        if is_query:
            writer.write(encode_response(request.message_id, self._look_up(request)))
            return
        timestamp, numbers = self._apply(request)
        if fate is Fate.HOLD_AFTER:
            self._note(held_items=len(numbers))
            await self._released.wait()
        if fate is Fate.DROP_AFTER:
            writer.close()
            return
        writer.write(encode_response(request.message_id, (timestamp, numbers)))

    def _look_up(self, request: RpcRequest) -> object:
        if request.method == "account_transfers":
            query, _ = msgspec.msgpack.decode(request.params, type=tuple[AccountQuery, str])
            return self.ledger.account_transfers(query)
        if request.method == "query_transfers":
            search = _search_of(request)
            return self.ledger.query_transfers(search)
        ids, _ = _LOOKUP.decode(request.params)
        if "accounts" in request.method:
            # The `pay` of releases before 0.14.0 runs against this node too, and cannot decode a limit of null.
            accounts = msgspec.to_builtins(self.ledger.lookup_accounts(ids))
            return [account and account | {"overdraft_limit": account["overdraft_limit"] or 0} for account in accounts]
        return self.ledger.lookup_transfers(ids)

    def _apply(self, request: RpcRequest) -> tuple[int, bytes]:
        (data,) = _PARAMS.decode(request.params)
        body: CreateAccounts | CreateTransfers
        if request.method == "create_accounts":
            body = CreateAccounts(_ACCOUNTS.decode(data))
        else:
            assert request.method == "create_transfers", request.method
            body = CreateTransfers(_TRANSFERS.decode(data))
        (answer,) = self.ledger.apply(Command(max(self.ledger.time + 1, time.time_ns() + self.ahead_ns), [body]))
        if isinstance(body, CreateTransfers):
            self.created += [
                item.id
                for item, number in zip(body.items, answer.results, strict=True)
                if number == 0 and item.debit_account != FILES
            ]
        return answer.timestamp, bytes(answer.results)
