"""Programs that use the real client library over simulated sockets and clocks, and the people who pay through them.

Each payer wants one thing at a time and follows the advice of every error: he sends again, with the same ids, what may
have happened; sends again or pays otherwise what did not happen; and drops what never will. workload.py decides what
payers want, client_history.py checks that they were told the truth, and linearizability.py checks the nodes' answers.
"""

import asyncio
import random
from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import Final, Protocol

import msgspec

from raftpay.client import AsyncClient, ClientError, NotCommitted, Rejected
from raftpay.client.arguments import TRANSFER_EVENTS
from raftpay.client.routing import RESTORED_ADVICE, Router
from raftpay.lab.sim.client_history import ClientHistory, legs_of
from raftpay.lab.sim.sockets import ConnectedLoop, Sockets
from raftpay.lab.sim.trace import SimTrace
from raftpay.ledger.types import Account, Transaction, Transfer

# A payer's deadline for a call: shorter than an election, or long enough for most faults.
DEADLINES_S: Final = (0.5, 2.0, 4.0)
SILENCE_S_MAX: Final = 1.5
# How long he waits before following an error's advice.
RETRY_AFTER_S: Final = (0.01, 0.5)
# How often a payer who hears that it did not happen pays in another way.
GIVE_UP_SHARE: Final = 0.3

ClientAction = Callable[[AsyncClient], Awaitable[object]]


class ClientOperation(msgspec.Struct, eq=False):
    """What a payer wants: transfers, accounts, a transaction, or an answer. pending: a transfer to post."""

    transfers: list[Transfer] = []
    accounts: list[Account] = []
    ask: ClientAction | None = None
    pending: str = ""
    transaction: Transaction | None = None


class OperationSource(Protocol):
    """Where payers get their operations."""

    def next_operation(self) -> ClientOperation | None:
        """The next operation for an idle payer, None if there are no more."""
        ...

    def note_answer(self, operation: ClientOperation, *, is_made: bool) -> None:
        """He is done with it. is_made: it took effect, or was answered."""
        ...

    def next_beat_s(self) -> float:
        """When he continues."""
        ...

    def note_loss(self, program: "ClientProcess") -> None:
        """Its client is told that the books lack payments: it has to go on with a new one."""
        ...


class ClientProcess:
    """A process with one client, shared by several payers."""

    def __init__(
        self,
        address: str,
        nodes: list[str],
        rng: random.Random,
        *,
        sockets: Sockets,
        client_history: ClientHistory,
        trace: SimTrace,
    ) -> None:
        self.rng, self.client_history, self._trace = rng, client_history, trace
        self.nodes, self._address, self._sockets = nodes, address, sockets
        self._transfers = TRANSFER_EVENTS
        self._start()

    def split_lists(self, part_events: int) -> None:
        """Let its client send lists in parts that are shorter than real ones."""
        self.client.transfer_creation.kind = self._transfers = replace(TRANSFER_EVENTS, part_events=part_events)

    def _start(self) -> None:
        self.loop = ConnectedLoop(self._sockets, self._address, rate=1.0, offset_s=0.0)  # type: ignore[abstract]  # nothing calls the rest of a loop
        self.client = AsyncClient(self.nodes, silence_s_max=SILENCE_S_MAX)
        # The same choices in every run of a seed.
        self.client._router = Router(self.nodes, self.rng)
        self.client.transfer_creation.kind = self._transfers
        # Payers waiting for the same moment continue together, so that their requests meet.
        self._moments: dict[float, asyncio.Future[None]] = {}

    def restart(self) -> None:
        """The process is killed and replaced by another, which does not know what this one has sent."""
        self.loop.die()
        self._sockets.end(self.loop.host)
        self._start()

    def moment(self, at_s: float) -> "asyncio.Future[None]":
        """Done then."""
        moment = self._moments.get(at_s)
        if moment is None:
            moment = self._moments[at_s] = self.loop.create_future()
            self.loop.call_at(at_s, self._come, at_s)
        return moment

    def _come(self, at_s: float) -> None:
        self._moments.pop(at_s).set_result(None)

    def begin(self, errand: Callable[[], Awaitable[None]]) -> None:
        """Let a payer of this program do something."""

        async def run() -> None:
            try:
                await errand()
            except Exception as error:  # noqa: BLE001  a payer's outermost frame
                self._trace.violated("no exception", f"a payer met {error!r}")

        self.loop.deliver(lambda: self.loop.create_task(run()))


class Payer:
    """Works through the operations of workload.py, one at a time."""

    def __init__(self, program: ClientProcess, work: OperationSource) -> None:
        self.program, self._work = program, work
        # His unanswered operation. It outlives the program.
        self._operation: ClientOperation | None = None

    async def live(self) -> None:
        """Until nothing is left to do; starts with what an earlier process of the program may have done already."""
        if self._operation is not None:
            await self.run_to_completion(self._operation, sent_before=True)
        while (operation := self._work.next_operation()) is not None:
            await self.run_to_completion(operation)
            await self.program.moment(self._work.next_beat_s())

    async def run_to_completion(self, operation: ClientOperation, *, sent_before: bool = False) -> None:
        """Until it is done, or known not to happen."""
        self._operation, is_made = operation, None
        while is_made is None:
            is_made = await self._try(operation, sent_before=sent_before)
            if is_made is None:
                await asyncio.sleep(self.program.rng.uniform(*RETRY_AFTER_S))
        self._operation = None
        self._work.note_answer(operation, is_made=is_made)

    async def _try(self, operation: ClientOperation, *, sent_before: bool) -> bool | None:
        """Whether it took effect; None if he should try again."""
        program, client, transfers = self.program, self.program.client, operation.transfers
        deadline_s = program.rng.choice(DEADLINES_S)
        try:
            if (whole := operation.transaction) is not None:
                transfers = legs_of(whole)
                outcome = await client.create_transaction(whole, deadline_s=deadline_s, sent_before=sent_before)
                program.client_history.by_outcome(whole, outcome)
                return outcome.is_ok
            if operation.ask is not None:
                await operation.ask(client)
                return True
            if operation.accounts:
                return (await client.create_accounts(operation.accounts, deadline_s=deadline_s)).are_ok
            outcomes = await client.create_transfers(transfers, deadline_s=deadline_s, sent_before=sent_before)
        except ClientError as error:
            program.client_history.by_error(transfers, error)
            if RESTORED_ADVICE in str(error):
                self._work.note_loss(program)
                return None
            if isinstance(error, Rejected):
                raise  # The request was valid.
            gives_up = isinstance(error, NotCommitted) and program.rng.random() < GIVE_UP_SHARE
            return False if transfers and gives_up else None
        program.client_history.by_results(transfers, outcomes)
        return outcomes.are_ok
