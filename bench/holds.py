"""`python -m bench.holds`: for how long each request holds the loop of a node, with a long history behind it.

The ledger has a million accounts and ten million transfers; making it takes minutes, so it is kept in a folder and
used again. Times are those of the processor: the longest slice between two turns of the loop, and all slices together.
What an operation may take at most is a full batch of new transfers: the first row.
"""

import argparse
import gc
import json
import random
import sys
import time
from collections.abc import Callable, Generator, Iterable, Iterator
from pathlib import Path
from typing import Final

import msgspec

from bench.large_ledger import DORMANT, EPOCH_NS, LargeLedger, account_id, transfer_id
from raftpay.ledger import Account, AccountQuery, AccountsQuery, Transfer, TransferFlag, TransferQuery
from raftpay.ledger.types import BATCH_EVENTS_MAX, TIME_MAX
from raftpay.replica.state_machine import LedgerStateMachine
from raftpay.server.requests import CheckedRequest, build_command, check_create_accounts, check_create_transfers
from raftpay.wire.rpc import encode_response

MILLION: Final = 1_000_000
ROUNDS: Final = 5


class Holds:
    """The operations, each as the slices in which a node does it."""

    def __init__(self, large_ledger: LargeLedger) -> None:
        self._large_ledger, self._dice = large_ledger, random.Random(1)
        self._machine, self._index, self._made = LedgerStateMachine(large_ledger.ledger), 0, large_ledger.transfers
        self.operations: dict[str, Callable[[], Iterator[None]]] = {
            "create_transfers: 8,190 new": lambda: self._write(self._new()),
            "create_transfers: 8,190 new holds": lambda: self._write(self._new(TransferFlag.PENDING)),
            "create_transfers: 8,190 old ones sent again": lambda: self._write(map(large_ledger.transfer, self._old())),
            "create_transfers: 8,190 reversals of old ones": lambda: self._write(self._reversals()),
            "create_transfers: references of 8 MB": lambda: self._write(self._garbage()),
            "create_accounts: 8,190 new": lambda: self._write(self._accounts(), check_create_accounts),
            **self._queries(),
        }

    def _queries(self) -> dict[str, Callable[[], Iterator[None]]]:
        ledger, queries, dice = self._large_ledger.ledger, self._large_ledger.ledger.queries, self._dice

        def dormant() -> str:
            return account_id(dice.randrange(DORMANT))

        def active() -> str:
            return account_id(dice.randrange(DORMANT, self._large_ledger.accounts))

        middle = EPOCH_NS + self._large_ledger.transfers // 2
        asked: dict[str, Callable[[], object]] = {
            "lookup_accounts: 8,190": lambda: queries.lookup_accounts([active() for _ in range(BATCH_EVENTS_MAX)], {}),
            "lookup_transfers: 8,190 old": lambda: queries.lookup_transfers([*map(transfer_id, self._old())]),
            "balance_at: a dormant account": lambda: queries.balance_at(dormant(), TIME_MAX - 1),
            "balance_at: years ago": lambda: queries.balance_at(active(), middle),
            "account_transfers: a dormant account": lambda: queries.account_transfers(
                AccountQuery(dormant(), time_from=middle, time_to=TIME_MAX - 1)
            ),
            "account_balances": lambda: queries.account_balances(AccountQuery(active(), limit=8190)),
            "query_transfers: by currency": lambda: queries.query_transfers(TransferQuery(currency="EUR", limit=8190)),
            "query_transfers: a reference that is nowhere": lambda: queries.query_transfers(
                TransferQuery(reference="-")
            ),
            "query_transfers: the newest": lambda: queries.query_transfers(
                TransferQuery(limit=8190, newest_first=True)
            ),
            "list_accounts": lambda: queries.list_accounts(AccountsQuery(limit=8190)),
            "list_accounts: a prefix that is nowhere": lambda: queries.list_accounts(AccountsQuery(prefix="-")),
            "trial_balance": queries.trial_balance,
            "state_digest": ledger.state_digest_in_slices,
        }
        return {name: lambda ask=ask: answer(ask) for name, ask in asked.items()}  # type: ignore[misc]  # mypy infers no default

    def _old(self) -> list[int]:
        """Numbers of transfers from all over the sealed history."""
        return self._dice.sample(range(self._large_ledger.transfers * 9 // 10), BATCH_EVENTS_MAX)

    def _new(self, flags: int = 0) -> Iterable[Transfer]:
        self._made += BATCH_EVENTS_MAX
        made = map(self._large_ledger.transfer, range(self._made - BATCH_EVENTS_MAX, self._made))
        return (msgspec.structs.replace(transfer, flags=flags) for transfer in made)

    def _reversals(self) -> Iterable[Transfer]:
        for number in self._old():
            yield Transfer(
                f"back-{self._index}-{number}", "", "", 1, 0, TransferFlag.REVERSAL, target_id=transfer_id(number)
            )

    def _garbage(self) -> Iterable[Transfer]:
        return [Transfer("garbage", account_id(1), account_id(2), 1, reference="x" * (8 * 1024 * 1024 - 200))]

    def _accounts(self) -> Iterable[Account]:
        return [Account(f"new-{self._index}:{number}", "EUR") for number in range(BATCH_EVENTS_MAX)]

    def _write(
        self,
        wanted: Iterable[Account | Transfer],
        check: Callable[[bytes], CheckedRequest] = check_create_transfers,
    ) -> Iterator[None]:
        """At the door, prepared, applied."""
        events = msgspec.msgpack.encode(list(wanted))
        yield
        checked = check(events)
        yield
        self._index += 1
        payload = build_command(self._large_ledger.ledger.time + 1, [checked])
        while not self._machine.prepare(self._index, payload):
            yield
        self._machine.apply(self._index, payload)


def answer(ask: Callable[[], object]) -> Iterator[None]:
    found = ask()
    if isinstance(found, Generator):
        found = yield from found
    encode_response(1, found)


def measure_ms(slices: Iterator[None], *, is_write: bool) -> tuple[float, float]:
    """The longest slice, and all of them. The first one of a write makes the request, which is its client's work."""
    longest = total = 0.0
    if is_write:
        next(slices)
    is_over = False
    while not is_over:
        started = time.thread_time()
        is_over = next(slices, slices) is slices
        took = (time.thread_time() - started) * 1000
        longest, total = max(longest, took), total + took
    return longest, total


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.holds", description=__doc__)
    parser.add_argument("--accounts", type=int, default=MILLION, help="how many (1,000,000)")
    parser.add_argument("--transfers", type=int, default=10 * MILLION, help="how many (10,000,000)")
    parser.add_argument("--ledger", type=Path, default=Path("bench-out/ledger"), help="where it is kept")
    parser.add_argument("--json", type=Path, help="write the figures to this file too")
    arguments = parser.parse_args()
    holds = Holds(LargeLedger(arguments.ledger, arguments.accounts, arguments.transfers))
    gc.collect()
    gc.freeze()
    figures: dict[str, dict[str, float]] = {}
    print(f"{'':<50}{'longest ms':>12}{'in all ms':>12}")
    for name, begin in holds.operations.items():
        measured = [measure_ms(begin(), is_write=name.startswith("create")) for _ in range(ROUNDS)]
        # The middle of some rounds: the first one of an operation is often slower.
        longest, total = (sorted(column)[ROUNDS // 2] for column in zip(*measured, strict=True))
        figures[name] = {"longest_ms": round(longest, 1), "total_ms": round(total, 1)}
        print(f"{name:<50}{longest:>12.1f}{total:>12.1f}", flush=True)
    if arguments.json:
        arguments.json.write_text(json.dumps(figures, indent=1))
    return 0


if __name__ == "__main__":
    sys.exit(main())
