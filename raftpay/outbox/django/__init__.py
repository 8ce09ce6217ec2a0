"""The outbox for Django. Add "raftpay.outbox.django" to INSTALLED_APPS, and migrate.

Django's transactions are implicit, so `add` takes and handlers get the alias of the database, such as "default".
"""

import re
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import ExitStack, asynccontextmanager
from functools import cache
from typing import Any, Unpack

from django.db import DEFAULT_DB_ALIAS, connections, transaction

from raftpay import Client
from raftpay.outbox.api import OutboxBase, OutboxOptions
from raftpay.outbox.entries import OutboxError
from raftpay.outbox.handler_guards import check_only_reads, shielded
from raftpay.outbox.store import Rows, in_dialect, sqlite_timeout


@cache
def _for_django(statement: str, vendor: str) -> str:
    return re.sub(r":(\w+)", r"%(\1)s", in_dialect(statement, vendor))


def _only_read(execute: Callable[..., object], sql: object, values: object, many: bool, context: Any) -> object:
    check_only_reads(str(sql), f"the database {context['connection'].alias!r}")
    return execute(sql, values, many, context)


class _Adapter:
    def __init__(self, alias: str) -> None:
        self._alias = alias

    @property
    def is_sqlite(self) -> bool:
        return bool(connections[self._alias].vendor == "sqlite")

    @asynccontextmanager
    async def transaction(self, busy_s: float | None) -> AsyncIterator[str]:
        self.check_may_wait()
        # A worker has no request cycle, in which Django would replace a broken connection.
        for each in connections.all(initialized_only=True):
            if each.errors_occurred and not each.in_atomic_block:
                each.close_if_unusable_or_obsolete()
        with ExitStack() as stack:
            if busy_s is not None and self.is_sqlite:
                (connection := connections[self._alias]).ensure_connection()
                driver = connection.connection
                stack.enter_context(sqlite_timeout(driver, busy_s, lambda: connection.connection is driver))
            stack.enter_context(transaction.atomic(self._alias))
            yield self._alias

    @asynccontextmanager
    async def handling(self, tx: str) -> AsyncIterator[None]:
        own = connections[tx]
        # The transaction of a TestCase can have callbacks already.
        earlier_count = len(own.run_on_commit)
        with ExitStack() as stack:
            # `execute_wrapper` would remove the wrong wrapper if another one is added when the database connects.
            for other in connections.all():
                if other is not own:
                    other.execute_wrappers.append(_only_read)
                    stack.callback(other.execute_wrappers.remove, _only_read)
            yield
        # Django's own `robust` logs to a logger that prints nothing unless DEBUG is set.
        callbacks = own.run_on_commit[earlier_count:]
        own.run_on_commit[earlier_count:] = [(ids, shielded(callback), robust) for ids, callback, robust in callbacks]

    async def execute(self, tx: str, statement: str, values: Mapping[str, object]) -> Rows:
        if tx != self._alias:
            raise OutboxError(f"found {tx!r:.80}, expected the alias of the outbox's database, {self._alias!r}")
        connection = connections[tx]
        if not connection.in_atomic_block:
            raise OutboxError("call `add` inside transaction.atomic(), together with your own change")
        with connection.cursor() as cursor:
            cursor.execute(_for_django(statement, connection.vendor), values)
            return list(cursor.fetchall()) if cursor.description else []

    def try_join(self) -> str | None:
        return self._alias if connections[self._alias].in_atomic_block else None

    def is_short_of_connections(self) -> bool:
        """Each thread keeps its connection until its request ends."""
        return not self.is_sqlite

    def check_may_wait(self) -> None:
        """Inside the caller's transaction, the outbox would see an uncommitted entry, and pay it."""
        connection = connections[self._alias]
        if not connection.in_atomic_block and connection.get_autocommit():
            return
        try:
            # Django allows a durable block inside the transaction of a TestCase, and inside no other.
            with transaction.atomic(self._alias, savepoint=False, durable=True):
                is_nested = not connection.commit_on_exit
        except RuntimeError:
            is_nested = True
        if is_nested:
            raise OutboxError(
                "the outbox cannot send inside your transaction, which may still be rolled back. Call this after the "
                "`atomic` block. With ATOMIC_REQUESTS, decorate the view with @transaction.non_atomic_requests"
            )


class Outbox(OutboxBase[str]):
    """An outbox in the database with the alias `using`. All threads can share it.

    client: the client that pays. By default, the outbox calls `from_env` when it first needs one.
    controller: a client that may freeze accounts, if you add a `Freeze`.
    """

    def __init__(
        self,
        client: Client | None = None,
        *,
        controller: Client | None = None,
        using: str = DEFAULT_DB_ALIAS,
        **options: Unpack[OutboxOptions],
    ) -> None:
        super().__init__(_Adapter(using), client, controller, options)
