"""The drill's application: it pays over HTTP with a limited token, and does what each error advises.

no reply, `same_id`, PDNG    the same again, at any gateway
`new_id`, RJCT               the order goes on under other ids
`restored`                   nothing, until an operator says that writes are admitted
anything else                a surprise, which fails the drill
"""

import asyncio
import itertools
import json
import math
import random
import time
from collections.abc import Collection, Sequence
from concurrent.futures import Future
from enum import Enum
from typing import Final

from raftpay.client import AsyncClient
from raftpay.drills.load import CallSchedule, LoadTarget
from raftpay.drills.payers import SILENCE_MAX_S, BackgroundLoad
from raftpay.drills.system.orders import DISPUTES, ISO_PATH, SHOP, ShopRequest, order
from raftpay.drills.system.web import NO_REPLY, fetch
from raftpay.errors import LocalClusterError, OutcomeUnknown

_CUSTOMERS: Final = 3
# A trickle, but for the moments around a disaster: a drill mostly waits.
_WRITES_PER_S: Final = 4
_RUSH_PER_S: Final = 100
_RETRY_AFTER_S: Final = 0.3


class GatewayAnswer(Enum):
    MADE = "made"
    REFUSED = "refused"
    AGAIN = "again"
    RESTORED = "restored"
    SURPRISE = "surprise"


def classify_reply(status: int, body: str) -> GatewayAnswer:
    """What a gateway's reply tells its caller."""
    if status in (NO_REPLY, 202):
        return GatewayAnswer.AGAIN
    if status in (200, 201):
        return GatewayAnswer.REFUSED if ">RJCT<" in body else GatewayAnswer.MADE
    problem = json.loads(body) if body.startswith("{") else {}
    if problem.get("code") == "restored":
        return GatewayAnswer.RESTORED
    return {"same_id": GatewayAnswer.AGAIN, "new_id": GatewayAnswer.REFUSED}.get(
        problem.get("retry", ""), GatewayAnswer.SURPRISE
    )


class Shop(BackgroundLoad):
    """Takes orders within the context. `finish` completes them, so that no hold stays open.

    name: begins its ids, and seeds its prices. gateways: their ports. forcing: its token for disputes.
    told: the writes that were answered as they should be, in that order, with the time in nanoseconds.
    surprises: all other final answers. _waiting: how many customers wait for `go_on`.
    """

    def __init__(self, name: str, place: LoadTarget, gateways: Sequence[int], token: str, forcing: str = "") -> None:
        super().__init__(place, CallSchedule(math.inf, _WRITES_PER_S, clock=time.monotonic), _CUSTOMERS)
        self._gateways, self._tokens = list(gateways), {SHOP: token, DISPUTES: forcing}
        rng = random.Random(name)
        self._orders = (order(f"{name}-{number}", rng.randint(100, 99_999)) for number in itertools.count(1))
        self.told: list[tuple[ShopRequest, int]] = []
        self.surprises: list[str] = []
        self._waiting = 0
        self._is_admitted = False
        self._may_go_on: Future[None] = Future()

    def rush(self, payments: int, *, at_most_s: float = math.inf) -> None:
        """Make so many payments quickly; the next are under way when this returns. Raises LocalClusterError."""
        self._schedule.set_rate(_RUSH_PER_S)
        self.wait_for_more(payments, at_most_s=at_most_s)
        self._schedule.set_rate(_WRITES_PER_S)

    def wait_turned_away(self) -> bool:
        """Wait until all customers were told that the ledger is restored. False if they were not."""
        with self._progress:
            return self._progress.wait_for(lambda: self._waiting == _CUSTOMERS, SILENCE_MAX_S)

    def go_on(self, repeated: Sequence[ShopRequest]) -> None:
        """Writes are admitted: send these again, then new ones. Raises LocalClusterError if one is not answered."""
        self._is_admitted = True
        for write in repeated:
            self._send_until_answered(write)
        self._may_go_on.set_result(None)

    def send(self, writes: Sequence[ShopRequest]) -> None:
        """Send these one after the other. Raises LocalClusterError if one is not answered or not admitted."""
        for write in writes:
            began_at = time.monotonic()
            answer = self._send_until_answered(write)
            if answer is GatewayAnswer.RESTORED:
                raise LocalClusterError(f"{write.id} was refused as `restored`: writes have not been admitted")
            if answer is not GatewayAnswer.SURPRISE:
                self.told.append((write, time.time_ns()))
                self._note(began_at, len(write.lines))

    def forget(self, ids: Collection[str]) -> None:
        """Take these writes out of the shop's books, because an operator has said that they stay lost."""
        self.told = [(write, at_ns) for write, at_ns in self.told if write.id not in ids]

    def _send_until_answered(self, write: ShopRequest) -> GatewayAnswer:
        give_up_at = time.monotonic() + SILENCE_MAX_S
        while (answer := self._send(write)) is GatewayAnswer.AGAIN:
            if time.monotonic() > give_up_at:
                raise LocalClusterError(f"{write.id} was sent again, and had no answer for {SILENCE_MAX_S:g} s")
        return answer

    async def _pay(self, client: AsyncClient) -> None:
        # A hold ends with the customer's next order, so some are open whenever a disaster strikes.
        due: list[ShopRequest] = []
        while due or not self._schedule.is_over():
            new = [] if self._schedule.is_over() else list(next(self._orders))
            for write in (*new[:-1], *due):
                await self._run_to_completion(
                    self._write, client, write, await self._schedule.turn() or time.monotonic()
                )
            due = new[-1:]

    async def _write(self, _: AsyncClient, write: ShopRequest) -> int:
        answer = await asyncio.to_thread(self._send, write)
        if answer is GatewayAnswer.RESTORED:
            with self._progress:
                self._waiting += 1
                self._progress.notify_all()
            await asyncio.wrap_future(self._may_go_on)
        if answer in (GatewayAnswer.RESTORED, GatewayAnswer.AGAIN):
            self._schedule.skip_backlog()
            raise OutcomeUnknown(f"{write.id} has no final answer yet")
        if answer is not GatewayAnswer.SURPRISE:
            self.told.append((write, time.time_ns()))
        return len(write.lines)

    def _send(self, write: ShopRequest) -> GatewayAnswer:
        is_iso = write.path == ISO_PATH
        headers = {
            "Authorization": f"Bearer {self._tokens[write.by]}",
            "Content-Type": f"application/{'xml' if is_iso else 'json'}",
        }
        if write.method == "POST" and not is_iso:
            headers["Idempotency-Key"] = write.id
        for port in random.sample(self._gateways, len(self._gateways)):
            status, body = fetch(port, write.path, headers, method=write.method, body=write.body)
            if status != NO_REPLY:
                break
        answer, due = classify_reply(status, body), GatewayAnswer.REFUSED if write.is_refused else GatewayAnswer.MADE
        if answer is GatewayAnswer.AGAIN:
            time.sleep(_RETRY_AFTER_S)
        elif answer is not due and (self._is_admitted or answer is not GatewayAnswer.RESTORED):
            self.surprises.append(f"{write.id} was not {due.value}: {status} {body[-200:]}")
            return GatewayAnswer.SURPRISE
        return answer
