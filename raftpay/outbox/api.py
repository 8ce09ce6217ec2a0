"""The outbox's public methods, for asyncio and for blocking programs. The adapters only add a constructor."""

import threading
import time
from collections.abc import Awaitable, Callable, Collection, Coroutine, Iterable, Sequence
from datetime import datetime, timedelta
from functools import partial, wraps
from inspect import iscoroutinefunction
from typing import Any, ClassVar, Concatenate, Final, TypedDict, overload

from raftpay import AsyncClient, Change, Client, to_nanoseconds
from raftpay.model.fields import is_id
from raftpay.model.types import ID_LENGTH_MAX
from raftpay.outbox.balances import BalanceTable, check_prefixes
from raftpay.outbox.binding import AnyClient, LedgerBinding
from raftpay.outbox.checking import Checker, CheckReport
from raftpay.outbox.entries import EntryKind, Freeze, Health, OutboxEntry, OutboxError, Request, check_key, encode
from raftpay.outbox.events import EventCopier, subject_of
from raftpay.outbox.names import add_all, add_once, name_of, try_get
from raftpay.outbox.recording import Recorder
from raftpay.outbox.recovery import Instructions, LossRecovery
from raftpay.outbox.reviews import Resolution, Reviews
from raftpay.outbox.sending import Sender
from raftpay.outbox.store import OutboxStore, SqlAdapter, json_text, log, result_of
from raftpay.outbox.subscriptions import EventHandlers, EventsFrom, Subscriptions
from raftpay.outbox.tracing import current_traceparent
from raftpay.outbox.waiting import AsyncSignal, SharedWaits, WakeSignal
from raftpay.outbox.worker import OutboxWorker, RoundProgress

_KEEP: Final = timedelta(days=35)
_IDLE_S: Final = 0.2
_FAILURE_PAUSE_S: Final = 1.0
# A running worker leaves a new entry alone for this long, because its caller may be sending it.
_CALLERS_TURN_S: Final = 0.1

type _Handler[Tx, Returned] = Callable[[Tx, OutboxEntry], Returned]


class OutboxOptions(TypedDict, total=False):
    """The options of every outbox.

    events_from: where the first handler of events begins: at the ledger's "start", which is the default, or its "end".
    keep: how long an answered entry keeps its request and data, by default 35 days. It must cover the ledger's oldest
        restore point.
    balances: prefixes such as "sellers:". Workers keep a row for each such account in the table raftpay_balance.
    """

    events_from: EventsFrom
    keep: timedelta
    balances: Collection[str]


class _Base[Tx, Returned, ClientKind: AnyClient]:
    """What is the same in both kinds of outbox. `Returned` is what a handler returns."""

    _IS_ASYNC: ClassVar[bool]

    def __init__(
        self, adapter: SqlAdapter[Tx], client: ClientKind | None, controller: ClientKind | None, options: OutboxOptions
    ) -> None:
        if unknown := options.keys() - OutboxOptions.__optional_keys__:
            raise TypeError(f"an outbox has no option {', '.join(sorted(unknown))}")
        self._new_signal: Callable[[], WakeSignal] = AsyncSignal if self._IS_ASYNC else threading.Event
        self._store = store = OutboxStore(adapter)
        self._event_handlers = handlers = EventHandlers(options.get("events_from", "start"))
        self._binding = binding = LedgerBinding(store, AsyncClient if self._IS_ASYNC else Client, handlers.begin_at_end)
        self._recorder = Recorder(store)
        self._recovery = LossRecovery(store, binding, self._recorder)
        sender = Sender(store, binding, self._recorder)
        self._waits = SharedWaits(store, binding, sender, self._new_signal)
        self._reviews = Reviews(store, binding, self._recorder)
        self._subscriptions = Subscriptions(store, handlers)
        events = EventCopier(store, binding, handlers, self._subscriptions)
        self._keep_s = options.get("keep", _KEEP).total_seconds()
        self._balances = BalanceTable(store, binding, options.get("balances", ()))
        self._worker = OutboxWorker(
            store, binding, sender, events=events, balances=self._balances, recovery=self._recovery, keep_s=self._keep_s
        )
        binding.use(client, controller)

    def use(self, client: ClientKind | None, *, controller: ClientKind | None = None) -> None:
        """Replace the clients, for example by an InMemoryClient in a test. None stands for `from_env()`."""
        self._binding.use(client, controller)

    @overload
    def handler(self, function: _Handler[Tx, Returned], *, name: str | None = None) -> _Handler[Tx, Returned]: ...
    @overload
    def handler(self, *, name: str) -> Callable[[_Handler[Tx, Returned]], _Handler[Tx, Returned]]: ...
    def handler(self, function: _Handler[Tx, Returned] | None = None, *, name: str | None = None) -> object:
        """Register a function for `add(then=…)`.

        It has the transaction that records the outcome to itself, and its work there is committed exactly once. It
        runs again if that transaction fails, so it must do nothing outside it. If a done entry is given up after a
        loss, the handler gets it once more, with the state "lost".

        name: what entries store, by default the function's name. To rename the function, give it the old name here.
        """
        if function is None:
            return partial(self.handler, name=name)
        self._recorder.register(name or function.__name__, self._checked(function))
        return function

    def on_event(
        self,
        *kinds: str,
        undo: Callable[[Tx, Change], Returned],
        accounts: Collection[str] = ("",),
        key: Callable[[Change], str] = subject_of,
        name: str | None = None,
    ) -> Callable[[Callable[[Tx, Change], Returned]], Callable[[Tx, Change], Returned]]:
        """Register a handler for the ledger's events of these kinds. Its work is committed exactly once for each.

        undo: takes back the handler's work, if a recovery of the ledger has lost an event that was handled.
        accounts: prefixes of account ids. Only the events that concern such an account are stored and handled.
        key: returns an event's key. The default is the id of its hold, transfer, transaction or account.
        name: as for `handler`. If you remove a handler, a kind or a prefix, events wait until you call `unsubscribe`.
        """

        if not (prefixes := check_prefixes(accounts, "accounts")):
            raise OutboxError("accounts: found no prefix, expected one or more. Leave it out to get all accounts")

        def register(function: Callable[[Tx, Change], Returned]) -> Callable[[Tx, Change], Returned]:
            stored_name = name or function.__name__
            self._recorder.register(stored_name, self._checked(function))
            self._recorder.register(stored_name, self._checked(undo), is_undo=True)
            self._event_handlers.subscribe(kinds, stored_name, key, prefixes)
            return function

        return register

    def on_lost(self, function: Callable[[Tx, OutboxEntry], Returned]) -> Callable[[Tx, OutboxEntry], Returned]:
        """Register the function that gets each payment that was done, and that `resolve_loss` has given up.

        It also gets those that were added without a handler. Without it, the entry's own handler gets the state "lost".
        """
        if self._recorder.on_lost not in (None, function):
            raise OutboxError("this outbox already has a function for on_lost. Let one function deal with all entries")
        self._recorder.on_lost = self._checked(function)
        return function

    def _new_entry(self, request: Request, handler: str, key: str | None, data_json: str) -> OutboxEntry:
        body = encode(request)
        kind: EntryKind = "request"
        if isinstance(request, Freeze):
            self._binding.client_for(request)
            kind = "freeze"
        id_ = str(request.id)
        return OutboxEntry(0, check_key(id_ if key is None else key), kind, id_, body, handler, data_json, added_at=0)

    def _checked[Handler: Callable[..., object]](self, function: Handler) -> Handler:
        """A plain function could not await its statements, so its entry would be recorded without its work."""
        if iscoroutinefunction(function) != self._IS_ASYNC:
            expected = "an `async def` function" if self._IS_ASYNC else "a function that is not `async`"
            raise OutboxError(f"found the handler {function!r}, expected {expected} for this kind of outbox")
        return function

    async def _run(self, stop: WakeSignal) -> None:
        pause_s = 0.0
        while not await result_of(stop.wait(pause_s)):
            try:
                pause_s = 0.0 if await self._worker.work(_CALLERS_TURN_S) is RoundProgress.MORE else _IDLE_S
            except OutboxError as error:
                log.critical("the worker stops: %s", error)
                raise
            except Exception:  # noqa: BLE001 - the database may be restarting, and each driver has its own errors
                log.exception("the worker has failed, and tries again")
                pause_s = _FAILURE_PAUSE_S


class AsyncOutboxBase[Tx](_Base[Tx, Awaitable[None], AsyncClient]):
    _IS_ASYNC = True

    async def add(
        self,
        tx: Tx,
        request: Request,
        *,
        then: Callable[[Tx, OutboxEntry], object] | None = None,
        data: object = None,
        key: str | None = None,
        needs: OutboxEntry | None = None,
    ) -> OutboxEntry:
        """Add a request in your own transaction. It is sent if and only if you commit.

        An id has one entry. If an equal request was added before, this returns that entry as it is now, with its own
        handler, data and key. A different request under that id raises IdTaken.

        then: the handler for its outcome, which finds any JSON value that you give as `data` in `entry.data`.
        key: entries with one key are sent and handled one after another. The default is the request's id.
        needs: an earlier entry, whose key this one gets. Unless that is done, this one is not sent. It is then
            cancelled, or needs a review if the earlier one does or is lost.
        """
        handler = "" if then is None else self._recorder.name_of(then)
        if needs is not None and key not in (None, needs.key):
            raise OutboxError(f"key: found {key!r}, expected that of the entry that it needs, {needs.key!r}")
        if key is None and needs is not None:
            key = needs.key
        entry = self._new_entry(request, handler, key, json_text(data))
        await self._subscriptions.renew_with(tx)
        columns = {"needs": needs and needs.number, "traceparent": current_traceparent()}
        return await add_once(self._store, tx, entry, name_of(request), **columns)

    async def add_many(
        self, tx: Tx, requests: Iterable[Request], *, then: Callable[[Tx, OutboxEntry], object] | None = None
    ) -> list[OutboxEntry]:
        """Add many requests as `add` does, such as a billing run, and return their entries.

        Workers send them when no other entries are due, and give them at least a quarter of each batch. If one raises
        IdTaken, none is added. They are much cheaper without a handler, because they then share their commits.
        """
        handler = "" if then is None else self._recorder.name_of(then)
        listed = list(requests)
        entries = [self._new_entry(request, handler, None, "null") for request in listed]
        await self._subscriptions.renew_with(tx)
        columns = {"handler": handler, "traceparent": current_traceparent()}
        return await add_all(self._store, tx, entries, [name_of(request) for request in listed], **columns)

    async def get(self, id: str, tx: Tx | None = None) -> OutboxEntry | None:
        """Return the entry of the transfer or transaction with this id, or else of the account, or None.

        tx: your own transaction, if you are inside one. Django needs none.
        """
        if (tx := tx or self._store.adapter.try_join()) is not None:
            return await try_get(self._store, tx, str(id))
        self._store.adapter.check_may_wait()
        async with self._store.transaction() as own:
            return await try_get(self._store, own, str(id))

    async def wait(self, entry: OutboxEntry, timeout_s: float = 5.0) -> OutboxEntry:
        """After your commit, send the entry from this process, run its handler, and return it with its new `state`.

        If it is still "waiting", because the time ran out, something failed or its handler met a lasting lock, a
        worker goes on with it. No lock keeps this call beyond its timeout, but a handler is not interrupted.
        """
        return await self._waits.wait(entry.key, entry, timeout_s) or entry

    async def flush(self, key: str, timeout_s: float = 5.0) -> None:
        """Send everything that waits under a key, as `wait` does."""
        await self._waits.wait(check_key(key), None, timeout_s)

    async def work(self) -> bool:
        """Do one round of a worker's job, and return whether it got anything done. Call it in a loop in a test."""
        return await self._worker.work(0.0) is not RoundProgress.NONE

    async def run(self) -> None:
        """Be a worker until cancelled. Run at least one, and as many as you like.

        It outlasts outages of the ledger and the database. It raises OutboxError if it has reached another ledger.
        """
        await self._run(AsyncSignal())

    async def health(self) -> Health:
        """Return what to alert on. This reads only your database."""
        return await self._reviews.health()

    async def check(self, since: datetime | None = None) -> CheckReport:
        """Compare the entries and the table of balances with the ledger. Payments may go on meanwhile.

        since: from when on to compare entries and transfers. By default that is as far back as `keep`.

        Raises OutboxError while the outbox is paused after a loss.
        """
        first = time.time_ns() - int(self._keep_s * 1e9) if since is None else to_nanoseconds(since)
        await self._recovery.check_not_paused()
        report = await Checker(self._store, self._binding, self._balances, self._new_signal).check(max(first, 0))
        await self._recovery.check_not_paused()
        return report

    async def set_aside(self, number: int) -> OutboxEntry:
        """Move a waiting entry to "review" without running its handler, so that the later entries of its key go on.

        Its request may have been paid all the same, so look it up in the ledger before you pay in another way.
        """
        return await self._reviews.set_aside(number)

    async def in_review(self, after: int = 0) -> list[OutboxEntry]:
        """Return the first 1,000 entries in "review" whose numbers are above `after`."""
        return await self._reviews.page(after)

    async def resolve(self, number: int, state: Resolution) -> OutboxEntry:
        """Give an entry in "review" the state "done" or "cancelled". This pays nothing, and runs no handler.

        Raises OutboxError for "done" if the ledger lacks the id, and for "cancelled" if it has this very request.
        """
        return await self._reviews.resolve(number, state)

    async def unsubscribe(self, name: str) -> list[str]:
        """Stop keeping events for a handler that this program no longer has, and return the kinds that it wanted.

        If the program still has the handler, this concerns only the kinds that it has lost. Call it once no process
        with the earlier code runs, because such a process subscribes again. `name` may also be a prefix that you have
        removed from the option `balances`, whose rows are then deleted.
        """
        if await self._balances.try_forget(name):
            return ["balances"]
        return await self._subscriptions.remove(name)

    async def missing(self) -> list[OutboxEntry]:
        """While the outbox is paused after a loss, return the entries that were carried out and are now missing."""
        return await self._recovery.missing()

    async def resolve_loss(
        self, *, give_up: Sequence[str], include: Sequence[str] = (), unaffected: Sequence[str] = ()
    ) -> str:
        """Repeat what is missing, except for `give_up`, and go on. Return why the outbox is still paused, or "".

        What it is told is stored, and holds until the pause ends. So it may be called before `raftpay admit`.

        give_up: the mistakes and whatever else must stay out, as ids of requests or accounts. A final * matches many.
            What `raftpay reconcile` was given as `--mistake` or has remembered as skipped stays out too.
        include: the ids of payments that may have depended on a mistake, and are still owed.
        unaffected: accounts whose later payments did not depend on the mistakes.
        """
        told = Instructions(give_up, include, unaffected)
        for argument, names in told._asdict().items():
            if isinstance(names, str) or not all(
                isinstance(name, str) and is_id(name[:ID_LENGTH_MAX]) for name in names
            ):
                raise OutboxError(f"{argument}: found {names!r:.200}, expected a list of ids")
        return await self._recovery.check(told)

    async def close(self) -> None:
        """Close the outbox's own connections to the ledger. The clients that you gave it stay open."""
        await self._binding.close()


def run_blocking[T](coroutine: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine whose database, clients and handlers all block, so that it ends without suspending."""
    try:
        coroutine.send(None)
    except StopIteration as end:
        return end.value  # type: ignore[no-any-return]
    coroutine.close()
    raise OutboxError("a handler of a blocking outbox has returned something that must be awaited")


def _blocking[Tx, **P, T](
    method: Callable[Concatenate[AsyncOutboxBase[Tx], P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate[OutboxBase[Tx], P], T]:
    @wraps(method)
    def call(outbox: Any, /, *args: P.args, **options: P.kwargs) -> T:
        return run_blocking(method(outbox, *args, **options))

    return call


class OutboxBase[Tx](_Base[Tx, None, Client]):
    _IS_ASYNC = False

    add = _blocking(AsyncOutboxBase[Tx].add)
    add_many = _blocking(AsyncOutboxBase[Tx].add_many)
    get = _blocking(AsyncOutboxBase[Tx].get)
    wait = _blocking(AsyncOutboxBase[Tx].wait)
    flush = _blocking(AsyncOutboxBase[Tx].flush)
    work = _blocking(AsyncOutboxBase[Tx].work)
    health = _blocking(AsyncOutboxBase[Tx].health)
    check = _blocking(AsyncOutboxBase[Tx].check)
    set_aside = _blocking(AsyncOutboxBase[Tx].set_aside)
    in_review = _blocking(AsyncOutboxBase[Tx].in_review)
    resolve = _blocking(AsyncOutboxBase[Tx].resolve)
    unsubscribe = _blocking(AsyncOutboxBase[Tx].unsubscribe)
    missing = _blocking(AsyncOutboxBase[Tx].missing)
    resolve_loss = _blocking(AsyncOutboxBase[Tx].resolve_loss)
    close = _blocking(AsyncOutboxBase[Tx].close)

    def run(self, stop: threading.Event | None = None) -> None:
        """Be a worker until `stop` is set. Run at least one, and as many as you like.

        It outlasts outages of the ledger and the database. It raises OutboxError if it has reached another ledger.
        """
        run_blocking(self._run(stop or threading.Event()))
