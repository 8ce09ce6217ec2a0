"""Many accounts that keep changing, and what every node must say about them."""

import contextlib
import random
from collections.abc import Iterable
from typing import NamedTuple

from raftpay import Account, AccountRecord, Client, OutcomeUnknown, Transfer
from raftpay_lab.drills.verification import NodeReader, abbreviate

PREFIX = "customer:"
_OPENED_AT_ONCE = 6000
_CHANGED_AT_ONCE = 10
_ASKED_AT_ONCE = 2000


class CustomerState(NamedTuple):
    reference: str
    metadata: dict[str, str]
    credits: int


class Customers:
    """Opens, pays and tags accounts, and remembers the result. A node's digest leaves out changed metadata.

    The checks read a node's own copy, so it must have caught up.
    """

    def __init__(self, client: Client) -> None:
        self._client = client
        self._expected: dict[str, CustomerState] = {}
        self._changed: list[str] = []

    def __len__(self) -> int:
        return len(self._expected)

    def open(self, count: int) -> None:
        numbers = range(len(self), len(self) + count)
        for first in range(0, count, _OPENED_AT_ONCE):
            accounts = [
                Account(f"{PREFIX}{number}", "EUR", reference=f"number {number}", metadata={"number": str(number)})
                for number in numbers[first : first + _OPENED_AT_ONCE]
            ]
            self._client.create_accounts(accounts).raise_for_refusal()
            self._expected |= {one.id: CustomerState(one.reference, one.metadata or {}, 0) for one in accounts}

    def change_some(self, rng: random.Random) -> None:
        """Pay and tag some accounts, and open as many new ones."""
        for number in rng.sample(range(len(self)), _CHANGED_AT_ONCE):
            name = f"{PREFIX}{number}"
            change = f"change-{len(self._changed)}"
            self._client.create_transfer(Transfer(change, "bank", name, 5)).raise_for_refusal()
            self._tag(name, {change: "made"})
            before = self._expected[name]
            self._expected[name] = before._replace(
                metadata=before.metadata | {change: "made"}, credits=before.credits + 5
            )
            self._changed.append(name)
        self.open(_CHANGED_AT_ONCE)

    def check_changed(self, node: str, address: str) -> None:
        reader = NodeReader(address)
        for first in range(0, len(self._changed), _ASKED_AT_ONCE):
            names = self._changed[first : first + _ASKED_AT_ONCE]
            self._check(node, names, reader.accounts(names))

    def check_all(self, node: str, address: str) -> None:
        self._check(node, self._expected, NodeReader(address).all_accounts())

    def _check(self, node: str, names: Iterable[str], records: Iterable[AccountRecord]) -> None:
        found = {one.id: CustomerState(one.reference, one.metadata, one.credits_posted) for one in records}
        wrong = [
            f"{name} is {found.get(name)}, expected {self._expected[name]}"
            for name in names
            if found.get(name) != self._expected[name]
        ]
        assert not wrong, f"{node} has wrong accounts: {abbreviate(wrong)}"

    def _tag(self, name: str, metadata: dict[str, str]) -> None:
        """Set this metadata. The client does not repeat that by itself after a change of leader."""
        while True:
            with contextlib.suppress(OutcomeUnknown):
                self._client.update_account(name, metadata).raise_for_refusal()
                return
