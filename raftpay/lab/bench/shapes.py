"""Payments as businesses send them: batches with random UUIDs as ids, references, hot accounts and some refusals.

Each batch comes with the results that a correct ledger gives. They depend only on the batch before it, not on timing
or on other payers. A batch is made column by column, so that making it costs far less than applying it.
"""

import itertools
import os
import random
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from raftpay.lab.bench.accounts import EMPTY, FEES, MERCHANTS, PLATFORM, account_id
from raftpay.ledger import CreateTransferResult, Transfer, TransferFlag

# Of holds that the next batch settles. It passes only if the bench is killed.
HOLD_TIMEOUT_S: Final = 900
# Of holds that nobody settles.
EXPIRY_S: Final = 1
# More than a segment of history has, so that sealing gains nothing when they repeat.
DRAWN_MIN: Final = 200_003

_F: Final = TransferFlag
_R: Final = CreateTransferResult
_VARIANT: Final = bytes.maketrans(b"0123456789abcdef", b"89ab" * 4)
_UUID: Final = b"xxxxxxxx-xxxx-4xxx-yxxx-xxxxxxxxxxxx "


def random_uuids(count: int) -> list[str]:
    """Like str(uuid.uuid4()) for each, twenty times faster."""
    width = len(_UUID)
    text = bytearray(os.urandom((width * count + 1) // 2).hex()[: width * count], "ascii")
    for place, letter in enumerate(_UUID):
        if letter == ord("y"):
            text[place::width] = text[place::width].translate(_VARIANT)
        elif letter != ord("x"):
            text[place::width] = bytes([letter]) * count
    return text.decode().split()


@dataclass(frozen=True, slots=True)
class ShapedBatch:
    """Transfers for one call. expected: their result numbers. holds: those that the next batch posts or voids."""

    transfers: list[Transfer]
    expected: bytes
    holds: Sequence[Transfer] = ()

    def closing(self) -> "ShapedBatch":
        """The batch that ends a load after this one: it voids the holds."""
        voids = _settle(self.holds, _F.VOID_PENDING)
        return ShapedBatch(voids, bytes(len(voids)))


def drawn_sides(rng: random.Random, accounts: int, count: int) -> tuple[Iterator[str], Iterator[str]]:
    """Debit and credit accounts that differ. They repeat after `count` pairs: drawing takes longer than applying."""
    names = [account_id(number) for number in range(accounts)]
    debits, distances = rng.choices(range(accounts), k=count), rng.choices(range(1, accounts), k=count)
    credits = [names[debit - distance] for debit, distance in zip(debits, distances, strict=True)]
    return itertools.cycle([names[debit] for debit in debits]), itertools.cycle(credits)


class OrderSource:
    """An endless supply of random orders: a customer, another customer, a merchant, an amount and a reference."""

    def __init__(self, accounts: int) -> None:
        rng, count = random.Random(1), max(min(DRAWN_MIN, 100 * accounts + 1), 2 * accounts)
        self._columns = (
            *drawn_sides(rng, accounts, count),
            itertools.cycle(rng.choices(MERCHANTS, [1 / rank for rank in range(1, len(MERCHANTS) + 1)], k=count)),
            itertools.cycle(rng.choices(range(100, 10_000), k=count)),
            itertools.cycle([f"order {number}" for number in rng.choices(range(10**9, 10**10), k=count)]),
        )

    def take(self, count: int) -> Iterator[tuple[str, str, str, str, int, str]]:
        """So many, each with a new id in front."""
        return zip(random_uuids(count), *self._columns, strict=False)


def _settle(holds: Sequence[Transfer], flag: TransferFlag) -> list[Transfer]:
    """They name the accounts, as a limited token must."""
    return [
        Transfer(id_, hold.debit_account, hold.credit_account, None, 0, flag, "", "", hold.id)
        for id_, hold in zip(random_uuids(len(holds)), holds, strict=True)
    ]


def _payments(orders: OrderSource, count: int) -> list[Transfer]:
    return [Transfer(id_, dr, cr, amount, 0, 0, text) for id_, dr, cr, _, amount, text in orders.take(count)]


def _holds(timeout_s: int, payer: str = "") -> Callable[[OrderSource, int], list[Transfer]]:
    flag = _F.PENDING
    return lambda orders, count: [
        Transfer(id_, payer or dr, merchant, amount, 0, flag, text, "", "", timeout_s)
        for id_, dr, _, merchant, amount, text in orders.take(count)
    ]


def _sales(fee_payer: str) -> Callable[[OrderSource, int], list[Transfer]]:
    """Chains of three: the buyer pays the platform, which pays the seller and its fee."""
    flag = _F.LINKED

    def make(orders: OrderSource, count: int) -> list[Transfer]:
        made: list[Transfer] = []
        legs = zip(orders.take(count), random_uuids(count), random_uuids(count), strict=True)
        for (first, buyer, seller, _, amount, text), second, third in legs:
            made += (
                Transfer(first, buyer, PLATFORM, amount, 0, flag, text),
                Transfer(second, PLATFORM, seller, amount - 30, 0, flag, text),
                Transfer(third, fee_payer, FEES, 30, 0, 0, text),
            )
        return made

    return make


def _payouts(orders: OrderSource, count: int) -> list[Transfer]:
    flag = _F.BALANCING_DEBIT
    return [
        Transfer(id_, merchant, cr, amount, 0, flag, text) for id_, _, cr, merchant, amount, text in orders.take(count)
    ]


def _reversals(payments: Sequence[Transfer]) -> list[Transfer]:
    flag = _F.REVERSAL
    return [
        Transfer(id_, "", "", None, 0, flag, "", "", payment.id)
        for id_, payment in zip(random_uuids(len(payments)), payments, strict=True)
    ]


@dataclass(frozen=True, slots=True)
class PaymentCase:
    """Something that happens in a business. results: of its transfers, which stay together.

    make: returns the transfers of so many cases. then: makes, one batch later, a transfer for each of those.
    """

    make: Callable[[OrderSource, int], list[Transfer]]
    results: tuple[CreateTransferResult, ...] = (_R.CREATED,)
    then: Callable[[Sequence[Transfer]], list[Transfer]] | None = None
    then_result: CreateTransferResult = _R.CREATED

    @property
    def size(self) -> int:
        """The transfers that it adds to each batch."""
        return len(self.results) + (self.then is not None)


PAYMENT: Final = PaymentCase(_payments)
RETRIED: Final = PaymentCase(_payments, then=list, then_result=_R.EXISTS)
REVERSED: Final = PaymentCase(_payments, then=_reversals)
PAYOUT: Final = PaymentCase(_payouts)
POSTED: Final = PaymentCase(_holds(HOLD_TIMEOUT_S), then=lambda holds: _settle(holds, _F.POST_PENDING))
VOIDED: Final = PaymentCase(_holds(HOLD_TIMEOUT_S), then=lambda holds: _settle(holds, _F.VOID_PENDING))
EXPIRED: Final = PaymentCase(_holds(EXPIRY_S))
LEFT_OPEN: Final = PaymentCase(_holds(7 * 86_400))
DECLINED: Final = PaymentCase(_holds(HOLD_TIMEOUT_S, EMPTY), (_R.EXCEEDS_CREDITS,))
SALE: Final = PaymentCase(_sales(PLATFORM), (_R.CREATED,) * 3)
# Its last transfer fails, so the two before it are rolled back.
FAILED_SALE: Final = PaymentCase(_sales(EMPTY), (_R.LINKED_EVENT_FAILED, _R.LINKED_EVENT_FAILED, _R.EXCEEDS_CREDITS))

# The percentage of a batch's transfers that belong to each case. Ordinary payments fill the rest.
Shape = Mapping[PaymentCase, int]
CARDS: Final[Shape] = {POSTED: 92, VOIDED: 6, DECLINED: 2}
MARKETPLACE: Final[Shape] = {SALE: 98, FAILED_SALE: 2}
MIXED: Final[Shape] = {
    **{POSTED: 24, VOIDED: 4, EXPIRED: 2, DECLINED: 2},
    **{SALE: 24, FAILED_SALE: 3, REVERSED: 6, PAYOUT: 3, RETRIED: 4},
}


def batches(shape: Shape, size: int, orders: OrderSource) -> Iterator[ShapedBatch]:
    """Batches of `size` transfers, cases in random order, without end. Send each after the one before has its results.

    The first is shorter if the shape has transfers that follow up on an earlier batch.
    """
    counts = {case: size * percent // 100 // case.size for case, percent in shape.items()}
    counts[PAYMENT] = size - sum(count * case.size for case, count in counts.items())
    runs = [bytes(case.results) for case, count in counts.items() for _ in range(count)]
    order, expected = _shuffled(runs)
    runs += [bytes([case.then_result]) for case, count in counts.items() if case.then for _ in range(count)]
    later = _shuffled(runs)
    before: dict[PaymentCase, list[Transfer]] = {}
    while True:
        made = {case: case.make(orders, count) for case, count in counts.items()}
        following = (case.then(earlier) for case, earlier in before.items() if case.then)
        transfers = list(itertools.chain(*made.values(), *following))
        yield ShapedBatch([transfers[place] for place in order], expected, made.get(POSTED, []) + made.get(VOIDED, []))
        before, (order, expected) = made, later


def _shuffled(runs: Sequence[bytes]) -> tuple[list[int], bytes]:
    """A random order of transfers that keeps each run together, and the results in that order."""
    places = [range(end - len(run), end) for run, end in zip(runs, itertools.accumulate(map(len, runs)), strict=True)]
    random.Random(1).shuffle(places)
    order, results = list(itertools.chain.from_iterable(places)), b"".join(runs)
    return order, bytes(results[place] for place in order)
