"""A fleet of impatient clients, whose payments arrive at random whether or not earlier ones have ended.

It needs only an event loop and the public client, so it runs in the simulator and against real nodes of any release.
fleet_run.py and bench/fleet use it. *Goodput* is the number of payments a second that are acknowledged.
"""

import asyncio
import random
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final, Literal

from raftpay import Account, AsyncClient, NotCommitted, OutcomeUnknown, Transfer

ACCOUNTS: Final = [Account(f"fleet:{name}", "EUR") for name in ("bank", "shop", "ballast")]
BANK, SHOP, BALLAST = (account.id for account in ACCOUNTS)
DEADLINE_S: Final = 1.0
TRIES: Final = 3
# Goodput is normal once nearly all payments are acknowledged within this time.
PROMPT_S: Final = 0.5
# "Nearly all" allows this fraction of the payments to be late.
_LATE_SHARE_MAX: Final = 0.05
_LOOKUP_IDS: Final = 1000


@dataclass(slots=True)
class FleetPayment:
    id: str
    client_number: int
    began_s: float
    # When the payment was acknowledged, or infinity if it has not been.
    paid_s: float = float("inf")
    # What the last try told the caller. "denied" means that the payment definitely did not happen.
    told: Literal["paid", "denied", "unknown"] = "unknown"


class Fleet:
    """Sends payments of one cent through its clients in turn. Each carries `ballast` further transfers."""

    def __init__(self, clients: Sequence[AsyncClient], rng: random.Random, *, ballast: int = 0) -> None:
        self.clients: Final = clients
        self.payments: Final[list[FleetPayment]] = []
        self._rng = rng
        # Every payment sends these same ids. After the first payment they exist already, so they cost the nodes time
        # without filling the ledger.
        self._ballast = [Transfer(f"ballast-{number}", BANK, BALLAST, 1) for number in range(ballast)]
        self._loop = asyncio.get_running_loop()
        # The payments under way. This dict is used as a set with a reproducible order.
        self._tasks: dict[asyncio.Task[None], None] = {}

    async def pay(self, client_number: int, deadline_s: float = DEADLINE_S) -> None:
        """Make one payment with up to TRIES tries, and record its outcome in `payments`."""
        payment = FleetPayment(f"fleet-{len(self.payments):09}", client_number, self._loop.time())
        self.payments.append(payment)
        transfers = [Transfer(payment.id, BANK, SHOP, 1), *self._ballast]
        for _ in range(TRIES):
            try:
                outcomes = await self.clients[client_number].create_transfers(transfers, deadline_s=deadline_s)
            except (NotCommitted, OutcomeUnknown) as error:
                # A denial covers the earlier tries too. While one of them has left these ids in doubt, the same client
                # raises OutcomeUnknown instead of NotCommitted.
                payment.told = "denied" if isinstance(error, NotCommitted) else "unknown"
            else:
                outcomes.raise_for_refusal()
                payment.told = "paid"
                payment.paid_s = self._loop.time()
                return

    async def offer(self, rate: float, seconds: float) -> float:
        """Begin `rate` payments a second, and return how many a second were acknowledged meanwhile."""
        began_s = due_s = self._loop.time()
        number = len(self.payments)
        while (due_s := due_s + self._rng.expovariate(rate)) < began_s + seconds:
            if due_s > self._loop.time():
                await asyncio.sleep(due_s - self._loop.time())
            task = self._loop.create_task(self.pay(number % len(self.clients)))
            self._tasks[task] = None
            task.add_done_callback(self._tasks.pop)
            number += 1
        return self._goodput(began_s)

    async def measure_capacity(self, seconds: float) -> float:
        """Return the payments a second if each client makes one after another."""
        began_s = self._loop.time()

        async def keep_paying(number: int) -> None:
            while self._loop.time() < began_s + seconds:
                await self.pay(number, 10 * DEADLINE_S)

        await asyncio.gather(*map(keep_paying, range(len(self.clients))))
        return self._goodput(began_s)

    def _goodput(self, since_s: float) -> float:
        now_s = self._loop.time()
        if now_s == since_s:
            return 0.0  # No payment arrived, so no simulated time has passed.
        return sum(since_s <= payment.paid_s <= now_s for payment in self.payments) / (now_s - since_s)

    async def finish(self) -> None:
        await asyncio.gather(*self._tasks)

    def normal_after_s(self, since_s: float) -> float:
        """Return how many seconds after `since_s` goodput became normal, or infinity if it never did.

        Payments are grouped by the half second in which they began. The result is the end of the last such window with
        too many late payments, or 0 if there is none.
        """
        windows: dict[int, list[bool]] = {}
        for payment in self.payments:
            if payment.began_s >= since_s:
                windows.setdefault(int(2 * (payment.began_s - since_s)), []).append(
                    payment.paid_s > payment.began_s + PROMPT_S
                )
        late_windows = [
            number for number, are_late in windows.items() if sum(are_late) > _LATE_SHARE_MAX * len(are_late)
        ]
        return float("inf") if max(windows) in late_windows else (max(late_windows, default=-1) + 1) / 2

    def all_paid_after_s(self, since_s: float) -> float:
        """Return how long it took until every client had made a payment that began since then."""
        first_s = [float("inf")] * len(self.clients)
        for payment in self.payments:
            if payment.began_s >= since_s:
                first_s[payment.client_number] = min(first_s[payment.client_number], payment.paid_s)
        return max(first_s) - since_s

    async def audit(self, auditor: AsyncClient) -> dict[str, int]:
        """Count the differences between the ledger and what the callers were told. Call `finish` first."""
        ids = [payment.id for payment in self.payments]
        ids_in_ledger: set[str] = set()
        for first in range(0, len(ids), _LOOKUP_IDS):
            ids_in_ledger.update(
                payment.id for payment in await auditor.lookup_transfers(ids[first : first + _LOOKUP_IDS]) if payment
            )
        (shop,) = await auditor.lookup_accounts([SHOP])
        assert shop is not None
        return {
            "lost": sum(payment.told == "paid" and payment.id not in ids_in_ledger for payment in self.payments),
            "doubled": shop.credits_posted - len(ids_in_ledger),
            "paid after a denial": sum(
                payment.told == "denied" and payment.id in ids_in_ledger for payment in self.payments
            ),
        }
