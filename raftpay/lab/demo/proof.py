"""The proof: has the judge compare what the nodes have with the file of payments and nothing else.

`read_payment_file` reads the file independently (with the csv module, not the reader of `raftpay pay`) and separates the lines
that must be paid from those that must be refused. `observe` asks single nodes what they have, without the client
library. `prove` compares the two, and is pure. Nothing relies on what the paying side reported. Called by the drill.
"""

import csv
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from raftpay import money
from raftpay.admin.check import ClusterCheck, check_ledgers
from raftpay.lab.drills.verification import (
    DrillFinding,
    NodeReader,
    PaymentTally,
    SentPayment,
    abbreviate,
    finding,
    ledger_size,
    same_ledger,
    too_many,
)
from raftpay.ledger import AccountRecord, TransferRecord
from raftpay.payments.register import FILES


@dataclass(frozen=True, slots=True)
class ObservedLedger:
    """What the nodes have.

    looked_up: one node's answer for each line's id, in the order of the lines.
    walked: the id of every payment in that node's ledger, found by walking all of it.
    accounts: every account there. counts: how many transfers each node reports, by name.
    books: the trial balance of each node, and their digests at one applied index.
    notes: how many other transfers are records of `pay` about its files, which move nothing.
    """

    looked_up: Sequence[TransferRecord | None]
    walked: Sequence[str]
    accounts: Sequence[AccountRecord]
    counts: Mapping[str, int]
    ledger_check: ClusterCheck
    notes: int = 0


@dataclass(frozen=True, slots=True)
class Proof:
    """lost, altered, doubled: how many payments. findings: all checks, in the order of the table."""

    lost: int
    altered: int
    doubled: int
    findings: list[DrillFinding] = field(default_factory=list)


# --- the file


@dataclass(frozen=True, slots=True)
class PaymentFile:
    """The file as read by an auditor. lines: must be paid. flawed: id -> flaw, for lines that must be refused."""

    lines: list[SentPayment]
    flawed: dict[str, str]

    @property
    def ids(self) -> list[str]:
        return [*(line.id for line in self.lines), *self.flawed]


def read_payment_file(accounts: Path, payments: Path) -> PaymentFile:
    """Read both files of a sample in which every payment has an id."""
    with accounts.open(encoding="utf-8", newline="") as file:
        known = {row["id"] for row in csv.DictReader(file, strict=True)}
    sheet = PaymentFile([], {})
    with payments.open(encoding="utf-8", newline="") as file:
        for row in csv.DictReader(file, strict=True):
            debit, credit, currency = row["debit_account"], row["credit_account"], row["currency"]
            try:
                line = SentPayment(row["id"], debit, credit, money.parse(row["amount"], currency), currency)
            except money.AmountError:
                sheet.flawed[row["id"]] = "amount"
                continue
            if debit == credit or not {debit, credit} <= known:
                sheet.flawed[line.id] = "accounts"
            else:
                sheet.lines.append(line)
    return sheet


def read_refused(report: Path | None) -> dict[str, str]:
    """The report of refused lines written during payment: payment id -> result. None: there is no report."""
    if report is None:
        return {}
    with report.open(encoding="utf-8", newline="") as file:
        return {row["id"]: row["result"] for row in csv.DictReader(file, strict=True)}


# --- the nodes


def observe(addresses: Mapping[str, str], ids: Sequence[str], *, asked: str, deadline_s: float) -> ObservedLedger:
    """Ask the nodes what they have. addresses: client addresses by name. asked: the node whose ledger is walked.

    Raises NotCommitted if a node does not answer.
    """
    node = NodeReader(addresses[asked])
    walked, notes = list[str](), list[str]()
    for transfer in node.walk():
        (notes if transfer.debit_account == FILES else walked).append(transfer.id)
    counts = {name: ledger_size(address).transfers for name, address in addresses.items()}
    ledger_check = check_ledgers(addresses, deadline_s=deadline_s)
    return ObservedLedger(
        list(node.transfers(ids)), walked, list(node.all_accounts()), counts, ledger_check, len(notes)
    )


# --- the comparison


def prove(sheet: PaymentFile, refused: Mapping[str, str], observed: ObservedLedger, *, flawed: int) -> Proof:
    """Compare what the nodes have with the file.

    refused: payment id -> result, for the lines reported as refused.
    flawed: how many lines of the file were made to be refused.
    """
    lines = sheet.lines
    held = dict(zip(sheet.ids, observed.looked_up, strict=True))
    tally, known = PaymentTally(), {line.id for line in lines}
    for line in lines:
        tally.enter(line, held[line.id])
        tally.count(line)
    lost, altered = tally.missing, tally.altered
    # Also a line that must be refused is one too many.
    doubled = too_many(observed.walked, known)
    names = dict.fromkeys([*(account.id for account in observed.accounts), *tally.debits, *tally.credits])
    unequal = tally.unequal(names, observed.accounts)
    findings = [
        finding("every payment is there", lost, f"{len(lines):,} of {len(lines):,} looked up and found", "lost"),
        finding("each as the file has it", altered, "accounts, amounts and currencies equal", "differ"),
        finding("none is there twice", doubled, f"{len(observed.walked):,} transfers walked, all known", "too many"),
        _counts({name: count - observed.notes for name, count in observed.counts.items()}, len(known)),
        _refusals(sheet.flawed, refused, held, flawed=flawed),
        finding("balances = sums of the file", unequal, f"{len(names):,} accounts recomputed, all equal", "differ"),
        _trial_balances(lines, observed.ledger_check),
        same_ledger("digests equal on every node", observed.ledger_check, "{} at index {:,}"),
    ]
    return Proof(len(lost), len(altered), len(doubled), findings)


def _counts(counts: Mapping[str, int], distinct: int) -> DrillFinding:
    wrong = [f"{name} has {count:,}" for name, count in counts.items() if count != distinct]
    said = (
        f"{distinct:,} on each of {len(counts)} nodes" if not wrong else f"{abbreviate(wrong)}; expected {distinct:,}"
    )
    return DrillFinding("transfers = distinct payment ids", not wrong, said)


def _refusals(
    expected: Mapping[str, str], refused: Mapping[str, str], held: Mapping[str, TransferRecord | None], *, flawed: int
) -> DrillFinding:
    faults = {
        "not refused": [name for name in expected if name not in refused],
        "wrongly refused": [name for name in refused if name not in expected],
        "wrongly accepted": [name for name in expected if held[name] is not None],
    }
    reasons = ", ".join(f"{count} {result}" for result, count in sorted(Counter(refused.values()).items()))
    said = f"{len(refused):,} of {flawed:,} expected" + (f": {reasons}" if reasons else "")
    said += "".join(f"; {fault}: {abbreviate(names)}" for fault, names in faults.items() if names)
    is_good = len(refused) == flawed and not any(faults.values())
    return DrillFinding("flawed lines are refused, no others", is_good, said)


def _trial_balances(paid: Sequence[SentPayment], ledger_check: ClusterCheck) -> DrillFinding:
    """The trial balance on every node, compared with the file."""
    sums: Counter[str] = Counter()
    for line in paid:
        sums[line.currency] += line.amount
    wrong = [f"{name} (no answer)" for name in ledger_check.unreachable]
    for node in ledger_check.nodes:
        posted = Counter({line.currency: line.debits_posted for line in node.totals.totals} if node.totals else {})
        unequal = {*(posted - sums), *(sums - posted), *(line.currency for line in node.unbalanced)}
        wrong += [f"{node.name} {currency}" for currency in sorted(unequal)]
    said = f"{len(ledger_check.nodes)} nodes, {len(sums)} currencies"
    return finding("ledger balanced on every node", wrong, said, "unbalanced")
