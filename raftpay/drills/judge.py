"""The judge of a drill: compares what the payers were told with the books of each node.

Each node is asked for its own state, without the client library. What is found is added up anew, so a payment that is
there twice, or that nobody sent, shows in the sums of its accounts.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from raftpay.drills.demo.books import Finding
from raftpay.drills.payers import Payers
from raftpay.drills.report import LedgerSize
from raftpay.ledger import AccountRecord, TransferRecord
from raftpay.operations import Lookup, Operations, Request
from raftpay.ops.check import check_books
from raftpay.ops.probe import ask_all, ask_patiently

_ASKED_AT_A_TIME: Final = 2_000
_SAME_INDEX_WITHIN_S: Final = 60.0
_SHOWN_MAX: Final = 3


@dataclass(frozen=True, slots=True)
class Verdict:
    """missing: the numbers of the payments that were answered as made and are not in the books of every node."""

    findings: list[Finding]
    missing: list[int]

    def summary(self, claim: str, said: str) -> Finding:
        """All findings in one."""
        return _finding(claim, [f"{one.claim}: {one.found}" for one in self.findings if not one.is_good], said)


@dataclass(slots=True)
class _Books:
    """What one node has of the payers' transfers, by their numbers. wrong: with another content than was sent."""

    missing: list[int]
    wrong: list[int]
    debits: dict[str, int]
    credits: dict[str, int]
    accounts: Sequence[AccountRecord | None]

    @property
    def unequal(self) -> list[str]:
        """The accounts whose sums are not those of the transfers."""
        found = {
            account.id: (account.debits_posted, account.credits_posted, account.debits_pending, account.credits_pending)
            for account in self.accounts
            if account is not None
        }
        return [name for name in self.debits if found.get(name) != (self.debits[name], self.credits[name], 0, 0)]


def judge(
    nodes: Mapping[str, str], payers: Payers, *, until_ns: int | None = None, certificate: Path | None = None
) -> Verdict:
    """Compare the books of the nodes at these client addresses (by name) with what the payers were told.

    until_ns: the ledger time at which restored books end; what was acknowledged later may be missing.
    Raises NotCommitted if a node does not answer.
    """
    # Once this has seen all nodes at one log entry, each has applied what was acknowledged before.
    common = list(_common(nodes, certificate))
    seen = ask_all(nodes, lambda address: _read(address, payers, certificate))
    missing = sorted({number for books in seen.values() for number in books.missing})
    lost = [number for number in missing if until_ns is None or (payers.acknowledged_at(number) or 0) <= until_ns]
    claim = "every acknowledged payment is in the ledger"
    if until_ns is not None:
        claim += " up to its recovery point"
    wrong = [f"{name}: {payers.transfer(number).id}" for name, books in seen.items() for number in books.wrong]
    unequal = [f"{name}: {account}" for name, books in seen.items() for account in books.unequal]
    present = sum(1 for _ in payers.acknowledged()) - len(missing)
    findings = [
        _finding(claim, [payers.transfer(number).id for number in lost], f"{present:,} on each of {len(nodes)} nodes"),
        _finding("each says what was sent", wrong, "accounts and amounts equal"),
        _finding(
            "none is there twice", unequal, f"the sums of {len(payers.accounts)} accounts are those of the payments"
        ),
        _finding("no payment was refused", list(payers.refusals.values()), "all were in order"),
        *common,
    ]
    return Verdict(findings, missing)


def ledger_size(address: str, certificate: Path | None = None) -> LedgerSize:
    """That of the node at this client address. Raises NotCommitted if it does not answer."""
    status = ask_patiently(address, Operations.status, Request(), certificate=certificate)
    return LedgerSize(status.accounts, status.transfers)


def _common(nodes: Mapping[str, str], certificate: Path | None) -> Iterator[Finding]:
    books = check_books(nodes, deadline_s=_SAME_INDEX_WITHIN_S, certificate=certificate)
    unbalanced = [f"{node.name}: {line.currency}" for node in books.nodes for line in node.unbalanced]
    yield _finding("debits equal credits", unbalanced, "in every currency, on every node")
    differing = [] if books.has_equal_digests else [f"{name} {digest[:12]}" for name, digest in books.digests.items()]
    equal = f"digest {next(iter(books.digests.values()))[:16]} at log entry {books.index:,}"
    yield _finding("the ledger is the same on every node", [*books.unreachable, *differing], equal)


def _finding(claim: str, wrong: Sequence[str], said: str) -> Finding:
    if not wrong:
        return Finding(claim, True, said)
    more = f" and {len(wrong) - _SHOWN_MAX:,} more" if len(wrong) > _SHOWN_MAX else ""
    return Finding(claim, False, f"not so: {', '.join(wrong[:_SHOWN_MAX])}{more}")


def _read(address: str, payers: Payers, certificate: Path | None) -> _Books:
    names = payers.accounts
    accounts = ask_patiently(address, Operations.lookup_accounts, Lookup(names, read="local"), certificate=certificate)
    books = _Books([], [], dict.fromkeys(names, 0), dict.fromkeys(names, 0), accounts)
    for first in range(0, payers.sent, _ASKED_AT_A_TIME):
        numbers = range(first, min(first + _ASKED_AT_A_TIME, payers.sent))
        asked = Lookup([payers.transfer(number).id for number in numbers], read="local")
        records = ask_patiently(address, Operations.lookup_transfers, asked, certificate=certificate)
        for number, record in zip(numbers, records, strict=True):
            _enter(books, payers, number, record)
    return books


def _enter(books: _Books, payers: Payers, number: int, record: TransferRecord | None) -> None:
    if record is None:
        if payers.acknowledged_at(number) is not None:
            books.missing.append(number)
        return
    sent = payers.transfer(number)
    amount = sent.amount or 0
    if (record.debit_account, record.credit_account, record.amount) != (
        sent.debit_account,
        sent.credit_account,
        amount,
    ):
        books.wrong.append(number)
    books.debits[sent.debit_account] += amount
    books.credits[sent.credit_account] += amount
