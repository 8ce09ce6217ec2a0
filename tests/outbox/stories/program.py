"""One process of a story's application, with its handlers and the faults that can hit it."""

import logging
import os
import signal
from contextlib import contextmanager, suppress
from datetime import timedelta
from functools import partial
from inspect import isawaitable
from unittest.mock import patch

from raftpay import NotCommitted, OutcomeUnknown
from raftpay.outbox import OutboxError, sending
from raftpay.outbox.api import run_blocking
from tests.outbox.stories.django_shop import DjangoShop
from tests.outbox.stories.plot import CUSTOMERS, Order, follow_up_of
from tests.outbox.stories.sqlalchemy_shop import SqlAlchemyShop

SHOPS = {
    "blocking": partial(SqlAlchemyShop, is_async=False),
    "async": partial(SqlAlchemyShop, is_async=True),
    "django": DjangoShop,
}
CALLBACK_ERROR = "the mail server is down"


class Crash(BaseException):
    """Stands for a kill, where a story runs in one process. No later statement of the step gets through."""


class InjectedError(Exception):
    pass


class Host:
    """What outlasts a program: its connections to the database, and the file in which callbacks leave their traces."""

    def __init__(self, adapter, url, second_url, traces, *, is_real_process):
        self.shop = SHOPS[adapter](url, second_url, self._before_statement)
        self._traces = traces
        self._is_real_process = is_real_process
        self._fault = None
        self._statements_left = 0

    def trace(self, line):
        with self._traces.open("a") as file:
            file.write(f"{line}\n")

    @contextmanager
    def running(self, fault=None, statement=0):
        """Let this fault happen once in the block, and trace each log line about a failed callback."""
        self._fault, self._statements_left = fault, statement
        listener = logging.Handler()
        listener.emit = lambda record: CALLBACK_ERROR in str(record.exc_info) and self.trace(CALLBACK_ERROR)
        with (
            patch.object(sending, "create_all", partial(self._create_all, sending.create_all)),
            patch.object(logging.getLogger("raftpay.outbox"), "handlers", [listener]),
            patch.object(logging.getLogger("raftpay.outbox"), "propagate", new=False),
        ):
            try:
                yield
            finally:
                self._fault = None

    def _crash(self):
        if self._is_real_process:
            os.kill(os.getpid(), signal.SIGKILL)
        self._fault, self._statements_left = "crash", 0
        raise Crash

    def _before_statement(self):
        self._statements_left -= 1
        if self._fault == "crash" and self._statements_left <= 0:
            self._crash()
        if self._fault == "database_error" and self._statements_left == 0:
            raise InjectedError

    async def _create_all(self, create_all, *arguments):
        fault = self._fault
        if fault in ("lost_request", "lost_reply"):
            self._fault = None
        if fault == "lost_request":
            raise NotCommitted("there is no leader")
        outcomes = await create_all(*arguments)
        if fault == "lost_reply":
            raise OutcomeUnknown("the reply is lost")
        if fault == "crash_after_reply":
            self._crash()
        return outcomes


async def awaited(value):
    return await value if isawaitable(value) else value


class Program:
    """The application's old code, or its new code, which has a further handler for requests and one for events."""

    def __init__(self, host, client, prefix, *, is_new, prunes=False):
        self._host = host
        self._shop = host.shop
        self._prefix = prefix
        self._broken = frozenset()
        self._outbox = self._shop.new_outbox(client, events_from="end", keep=timedelta(days=0 if prunes else 35))
        self._handlers = {None: None}
        for name in ["settle", *["settle_anew"] * is_new]:
            self._handlers[name] = self._outbox.handler(self._native(name, self._settle))
        for name, kind in [("count_payment", "transfer.made"), *[("count_hold", "hold.placed")] * is_new]:
            handler = self._native(name, self._count)
            self._outbox.on_event(kind, undo=handler)(handler)

    def _native(self, name, work):
        async def awaiting(db, subject):
            await work(db, name, subject)

        def blocking(db, subject):
            run_blocking(work(db, name, subject))

        handler = awaiting if self._shop.is_async else blocking
        handler.__name__ = name
        return handler

    async def _call(self, db, method, *arguments):
        await awaited(self._shop.call(db, method, *arguments))

    async def _count(self, db, name, event):
        await self._call(db, "take_turn", name, event.transfer.id)
        await self._call(db, "increment", "", CUSTOMERS[0])

    async def _settle(self, db, name, entry):
        id_, customer = entry.request_id, entry.data["customer"]
        await self._call(db, "take_turn", name, id_)
        await self._call(db, "set_state", id_, entry.state)
        for action in entry.data["actions"]:
            await self._call(db, "next_action")
            match action:
                case "callback":
                    await self._call(db, "on_commit", partial(self._host.trace, id_))
                case "failing_callback":
                    await self._call(db, "on_commit", fail)
                    await self._call(db, "on_commit", partial(self._host.trace, id_))
                case "follow_up" | "bonus":
                    await self._add(db, follow_up_of(Order(entry.request, customer=customer), action, self._prefix))
                case _:
                    await self._call(db, action, id_, customer)
        if id_ in self._broken:
            raise RuntimeError("this handler is broken")

    async def _add(self, db, order, needs=None):
        data = {"customer": order.customer, "actions": order.actions}
        options = {"then": self._handlers[order.handler], "data": data, "key": order.key, "needs": needs}
        entry = await awaited(self._outbox.add(db, order.request, **options))
        await self._call(db, "store", order.request.id)
        return entry

    def add(self, step, entries):
        """Return the step's entries, or None if the outbox has refused one. `entries` has the earlier ones by id."""

        async def add_all(db):
            for order in step.orders:
                added[order.request.id] = await self._add(db, order, (entries | added).get(order.needs))

        added = {}
        try:
            with self._host.running(), suppress(InjectedError), self._shop.transaction() as db:
                (self._shop.finish if self._shop.is_async else run_blocking)(add_all(db))
                if not step.commits:
                    raise InjectedError
        except OutboxError:
            return None
        return added

    def send(self, step, entry, broken, timeout_s):
        """Return the entry after `wait`, or whether a worker's round got anything done."""
        self._broken = broken
        with self._host.running(step.fault, step.statement):
            if entry is not None:
                return self._shop.finish(self._outbox.wait(entry, timeout_s))
            with suppress(InjectedError):
                return self._shop.finish(self._outbox.work())
        return False

    def health(self):
        return self._shop.finish(self._outbox.health())

    def close(self):
        self._shop.finish(self._outbox.close())


def fail():
    raise ConnectionError(CALLBACK_ERROR)
