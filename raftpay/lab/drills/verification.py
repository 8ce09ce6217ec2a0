"""The one judge: compares what payers sent and were told with what the ledger has.

A `NodeReader` asks one node, without the client library. A `PaymentTally` holds each payment against its record and adds them up
anew, so one that is there twice, or that nobody sent, shows in the sums of its accounts. `verify_ledger` does that for the
payers of a drill when they have ended, dashboard_load.py while they pay, and lab/demo/proof.py for a file.
"""

from collections import Counter
from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import islice
from pathlib import Path
from typing import Final, NamedTuple

from msgspec import Struct

from raftpay.admin.check import ClusterCheck, check_ledgers
from raftpay.admin.probe import ask_all, ask_or_raise
from raftpay.client.reads import items_of
from raftpay.lab.drills.load import Payers
from raftpay.ledger import AccountRecord, AccountsQuery, CreateTransferResult, TransferQuery, TransferRecord
from raftpay.protocol import (
    AccountsRequest,
    LookupRequest,
    Operation,
    Operations,
    Read,
    Reply,
    Request,
    RequestType,
    TransfersRequest,
)

ALL_THERE: Final = "every acknowledged payment is in the ledger"
# Ids per request and transfers per page: some 700 KiB per answer.
_ASKED_AT_A_TIME: Final = 2_000
_SAME_INDEX_WITHIN_S: Final = 60.0
_SHOWN_MAX: Final = 3
_R: Final = CreateTransferResult
_AGAIN: Final = bytes.maketrans(bytes([_R.CREATED, _R.EXCEEDS_CREDITS]), bytes([_R.EXISTS, _R.ID_ALREADY_FAILED]))


class DrillFinding(Struct, frozen=True):
    """One claim and whether it holds. found: what was seen, in words."""

    claim: str
    is_good: bool
    found: str


class LedgerSize(Struct, frozen=True):
    accounts: int
    transfers: int


class SentPayment(NamedTuple):
    """A payment as it was sent. amount: minor units."""

    id: str
    debit_account: str
    credit_account: str
    amount: int
    currency: str


@dataclass(frozen=True, slots=True)
class NodeReader:
    """The node at a client address. Its methods raise NotCommitted if it does not answer."""

    address: str
    certificate: Path | None = None
    read: Read = "local"

    def accounts(self, ids: list[str]) -> list[AccountRecord]:
        return [
            one for one in self.ask(Operations.lookup_accounts, LookupRequest(ids, read=self.read)) if one is not None
        ]

    def transfers(self, ids: Iterable[str]) -> Iterator[TransferRecord | None]:
        rest = iter(ids)
        while asked := list(islice(rest, _ASKED_AT_A_TIME)):
            yield from self.ask(Operations.lookup_transfers, LookupRequest(asked, read=self.read))

    def all_accounts(self) -> Iterator[AccountRecord]:
        query = AccountsQuery(limit=_ASKED_AT_A_TIME)
        return items_of(
            lambda page: self.ask(Operations.list_accounts, AccountsRequest(page, read=self.read)), query, {}
        )

    def walk(self) -> Iterator[TransferRecord]:
        """Every transfer in the ledger."""
        query = TransferQuery(limit=_ASKED_AT_A_TIME)
        return items_of(
            lambda page: self.ask(Operations.query_transfers, TransfersRequest(page, read=self.read)), query, {}
        )

    def ask(self, operation: Operation[RequestType, Reply], request: RequestType) -> Reply:
        return ask_or_raise(self.address, operation, request, certificate=self.certificate)


@dataclass(slots=True)
class PaymentTally:
    """missing, altered: ids of payments. debits, credits: by account, the sums of the payments that were counted."""

    missing: list[str] = field(default_factory=list)
    altered: list[str] = field(default_factory=list)
    debits: Counter[str] = field(default_factory=Counter)
    credits: Counter[str] = field(default_factory=Counter)

    def enter(self, line: SentPayment, found: TransferRecord | None) -> None:
        """Hold a payment that must be in the ledger against its record."""
        if found is None:
            self.missing.append(line.id)
        elif line != (found.id, found.debit_account, found.credit_account, found.amount, found.currency):
            self.altered.append(line.id)

    def count(self, payment: SentPayment | TransferRecord) -> None:
        self.debits[payment.debit_account] += payment.amount
        self.credits[payment.credit_account] += payment.amount

    def hear(self, witness: NodeReader, payers: Payers, numbers: range) -> "PaymentTally":
        """Enter these of the payers' transfers. One that was not acknowledged may be in the ledger or not."""
        records = witness.transfers(payers.transfer(number).id for number in numbers)
        for number, found in zip(numbers, records, strict=True):
            sent = payers.transfer(number)
            line = SentPayment(sent.id, sent.debit_account, sent.credit_account, sent.amount or 0, payers.currency)
            if found is not None or payers.acknowledged_at(number) is not None:
                self.enter(line, found)
            if found is not None:
                self.count(line)
        return self

    def unequal(self, ids: Iterable[str], accounts: Iterable[AccountRecord]) -> list[str]:
        """Those of these accounts that are missing, or have other sums than were counted."""
        found = {
            one.id: (one.debits_posted, one.credits_posted, one.debits_pending, one.credits_pending) for one in accounts
        }
        return [name for name in ids if found.get(name) != (self.debits[name], self.credits[name], 0, 0)]


def too_many(walked: Iterable[str], known: Container[str]) -> list[str]:
    """The ids that occur twice in a ledger, or that nobody sent."""
    return [name for name, times in Counter(walked).items() if times > 1 or name not in known]


def wrong_results(numbers: bytes, expected: bytes) -> list[tuple[CreateTransferResult, CreateTransferResult]]:
    """The results of a batch that differ from those expected, each with the expected one. It may have been resent."""
    if numbers in (expected, expected.translate(_AGAIN)):
        return []
    return [(_R(found), _R(due)) for found, due in zip(numbers, expected, strict=True) if found != due]


def finding(claim: str, wrong: Sequence[str], said: str, fault: str = "") -> DrillFinding:
    """A claim that nothing is wrong. wrong: the names of what is. fault: a word for that, such as "lost"."""
    blame = f"{len(wrong):,} {fault}" if fault else "not so"
    return DrillFinding(claim, not wrong, f"{blame}: {abbreviate(wrong)}" if wrong else said)


def same_ledger(claim: str, ledger_check: ClusterCheck, said: str) -> DrillFinding:
    """That all nodes have answered with one digest. said: a format for it and its index."""
    differing = (
        []
        if ledger_check.has_equal_digests
        else [f"{name} {digest[:12]}" for name, digest in ledger_check.digests.items()]
    )
    return finding(
        claim,
        [*ledger_check.unreachable, *differing],
        said.format(min(ledger_check.digests.values())[:16], ledger_check.index),
    )


def abbreviate(names: Sequence[str]) -> str:
    more = f" and {len(names) - _SHOWN_MAX:,} more" if len(names) > _SHOWN_MAX else ""
    return ", ".join(names[:_SHOWN_MAX]) + more


def ledger_size(address: str, certificate: Path | None = None) -> LedgerSize:
    """That of the node at this client address. Raises NotCommitted if it does not answer."""
    status = NodeReader(address, certificate).ask(Operations.status, Request())
    return LedgerSize(status.accounts, status.transfers)


@dataclass(frozen=True, slots=True)
class LedgerVerdict:
    """missing: the numbers of the payments that were answered as made and are not in the ledger of every node."""

    findings: list[DrillFinding]
    missing: list[int]

    def summary(self, claim: str, said: str) -> DrillFinding:
        """All findings in one."""
        return finding(claim, [f"{one.claim}: {one.found}" for one in self.findings if not one.is_good], said)


def verify_ledger(
    nodes: Mapping[str, str], payers: Payers, *, until_ns: int | None = None, certificate: Path | None = None
) -> LedgerVerdict:
    """Compare the ledger of the nodes at these client addresses (by name) with what the payers were told.

    until_ns: the ledger time at which a restored ledger ends; what was acknowledged later may be missing.
    Raises NotCommitted if a node does not answer.
    """

    def hear(address: str) -> tuple[PaymentTally, list[str]]:
        witness = NodeReader(address, certificate)
        tally = PaymentTally().hear(witness, payers, range(payers.sent))
        return tally, tally.unequal(payers.accounts, witness.accounts(payers.accounts))

    # Once this has seen all nodes at one log entry, each has applied what was acknowledged before.
    ledger_check = check_ledgers(nodes, deadline_s=_SAME_INDEX_WITHIN_S, certificate=certificate)
    seen = ask_all(nodes, hear)
    missing = sorted({int(name.rpartition(":")[2]) for tally, _ in seen.values() for name in tally.missing})
    lost = [number for number in missing if until_ns is None or (payers.acknowledged_at(number) or 0) <= until_ns]
    claim = ALL_THERE + ("" if until_ns is None else " up to its recovery point")
    altered = [f"{node}: {name}" for node, (tally, _) in seen.items() for name in tally.altered]
    unequal = [f"{node}: {name}" for node, (_, accounts) in seen.items() for name in accounts]
    present = sum(1 for _ in payers.acknowledged()) - len(missing)
    unbalanced = [f"{node.name}: {line.currency}" for node in ledger_check.nodes for line in node.unbalanced]
    sums = f"the sums of {len(payers.accounts)} accounts are those of the payments"
    findings = [
        finding(claim, [payers.transfer(number).id for number in lost], f"{present:,} on each of {len(nodes)} nodes"),
        finding("each says what was sent", altered, "accounts and amounts equal"),
        finding("none is there twice", unequal, sums),
        finding("no payment was refused", list(payers.refusals.values()), "all were in order"),
        finding("debits equal credits", unbalanced, "in every currency, on every node"),
        same_ledger("the ledger is the same on every node", ledger_check, "digest {} at log entry {:,}"),
    ]
    return LedgerVerdict(findings, missing)
