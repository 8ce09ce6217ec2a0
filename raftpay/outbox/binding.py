"""Binds the outbox to one ledger and one lineage, so that it never writes to any other.

The first process that reaches a ledger stores its id and lineage. Each process then writes through a client of its own
for that lineage, which the nodes refuse after a loss. A process checks the ledger's id before it uses such a client.
"""

from collections.abc import Callable
from typing import Final

from raftpay import AsyncClient, Client
from raftpay.client import LineageInfo
from raftpay.outbox import statements
from raftpay.outbox.entries import Freeze, OutboxError, Request
from raftpay.outbox.store import OutboxState, OutboxStore, json_text, result_of

type AnyClient = Client | AsyncClient

# How long a worker waits for the ledger.
DEADLINE_S: Final = 5.0


def ancestry_of(info: LineageInfo) -> list[tuple[str, int]]:
    """Return the ledger's losses, oldest first, each as the lineage that it ended and its time."""
    return [(f"{loss.lineage_before:x}", loss.time) for loss in info.losses]


class LedgerBinding[Tx]:
    """`kind` is the class of the clients. With `begins_at_end`, events from before the binding are left out."""

    def __init__(self, store: OutboxStore[Tx], kind: type[AnyClient], begins_at_end: Callable[[], bool]) -> None:
        self._store = store
        self._kind = kind
        self._begins_at_end = begins_at_end
        self._client: AnyClient | None = None
        self.controller: AnyClient | None = None
        self._writers: dict[tuple[AnyClient, str, str], AnyClient] = {}
        self._own_clients: list[AnyClient] = []

    @property
    def client(self) -> AnyClient:
        if self._client is None:
            self._client = self._kind.from_env()
            self._own_clients.append(self._client)
        return self._client

    def use(self, client: AnyClient | None, controller: AnyClient | None) -> None:
        for given in (client, controller):
            if not isinstance(given, self._kind | None):
                raise OutboxError(f"found a {type(given).__name__}, expected a raftpay.{self._kind.__name__}")
        self._client, self.controller = client, controller
        # A blocking client has a thread, which ends once it is dropped. An async one is kept until `close` awaits it.
        if self._kind is Client:
            self._writers = {}

    def client_for(self, request: Request | None) -> AnyClient:
        if not isinstance(request, Freeze):
            return self.client
        if self.controller is None:
            raise OutboxError("a Freeze needs an outbox with a `controller`, because no token may both pay and freeze")
        return self.controller

    async def state(self, deadline_s: float = DEADLINE_S) -> OutboxState:
        """Return the outbox's state. The very first call asks the ledger, and so can raise ClientError."""
        while (state := await self._store.try_state()) is None:
            info = await result_of(self.client.lineage(deadline_s=deadline_s))
            cursor = ""
            if self._begins_at_end():
                # Taken now, so that the events of the outbox's first requests are not left out.
                cursor = (await result_of(self.client.changes_page("end", rewinds=True, deadline_s=deadline_s))).cursor
            ids = {"ledger_id": f"{info.ledger_id:x}", "lineage": f"{info.lineage:x}"}
            async with self._store.transaction() as tx:
                ancestry = json_text(ancestry_of(info))
                if await self._store.execute(tx, statements.CREATE_STATE, **ids, ancestry=ancestry, cursor=cursor):
                    await self._store.execute(tx, statements.FORGET_OTHER_LEDGER)
        if state.version < statements.VERSION:
            await self._store.run(statements.RAISE_VERSION)
        return state

    async def describe(
        self, ledger_id: str, client: AnyClient | None = None, deadline_s: float = DEADLINE_S
    ) -> LineageInfo:
        """Ask the ledger for its lineage and losses. Raises OutboxError if it is not the one with this id."""
        info = await result_of((client or self.client).lineage(deadline_s=deadline_s))
        if f"{info.ledger_id:x}" != ledger_id:
            raise OutboxError(
                f"this program has reached the ledger {info.ledger_id:x}, but the outbox and its cursor of events "
                f"belong to the ledger {ledger_id}. Check the addresses of the cluster and of the database. Only if "
                "you have replaced the ledger on purpose, as in development, delete the row of the table "
                "raftpay_state. Waiting requests are then sent to the new ledger. Answered ones are not, even if they "
                "are added again, unless you delete their rows of raftpay_outbox too"
            )
        return info

    async def writer(self, client: AnyClient, ledger_id: str, lineage: str, *, deadline_s: float) -> AnyClient:
        """Return a client like this one, from which only that ledger takes writes, and only in that lineage."""
        key = client, ledger_id, lineage
        if (writer := self._writers.get(key)) is None:
            await self.describe(ledger_id, client, deadline_s)
            # A client connects only when it is first used, so one that loses a race with another thread needs no close.
            writer = self._writers.setdefault(key, client.for_lineage(int(lineage, 16)))
        return writer

    async def close(self) -> None:
        """Close the clients that the outbox has made. It makes new ones if it is used again."""
        while self._writers:
            await result_of(self._writers.popitem()[1].close())
        while self._own_clients:
            client = self._own_clients.pop()
            if client is self._client:
                self._client = None
            await result_of(client.close())
