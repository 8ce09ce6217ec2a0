"""The outbox for Django. Add "raftpay.outbox.django" to INSTALLED_APPS, and migrate.

Django's transactions are implicit, so `add` takes and handlers get the alias of the database, such as "default".
"""

import re
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from functools import cache
from typing import Unpack

from django.db import DEFAULT_DB_ALIAS, connections, transaction

from raftpay import Client
from raftpay.outbox.api import OutboxBase, OutboxOptions
from raftpay.outbox.entries import OutboxError
from raftpay.outbox.store import Rows, in_dialect


@cache
def _for_django(statement: str, vendor: str) -> str:
    return re.sub(r":(\w+)", r"%(\1)s", in_dialect(statement, vendor))


class _Adapter:
    def __init__(self, alias: str) -> None:
        self._alias = alias

    @asynccontextmanager
    async def transaction(self) -> AsyncIterator[str]:
        self.check_may_wait()
        connection = connections[self._alias]
        # A worker has no request cycle, in which Django would replace a broken connection.
        if connection.errors_occurred and not connection.in_atomic_block:
            connection.close_if_unusable_or_obsolete()
        with transaction.atomic(self._alias):
            yield self._alias

    async def execute(self, tx: str, statement: str, values: Mapping[str, object]) -> Rows:
        if tx != self._alias:
            raise OutboxError(f"found {tx!r:.80}, expected the alias of the outbox's database, {self._alias!r}")
        connection = connections[tx]
        if not connection.in_atomic_block:
            raise OutboxError("call `add` inside transaction.atomic(), together with your own change")
        with connection.cursor() as cursor:
            cursor.execute(_for_django(statement, connection.vendor), values or None)
            return list(cursor.fetchall()) if cursor.description else []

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
