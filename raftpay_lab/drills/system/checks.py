"""Checks for the system drill: compares the answers that the shop got with the ledger, the webhooks and the export."""

from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from subprocess import CompletedProcess
from typing import Any, Final, NamedTuple

from raftpay.ledger import AccountRecord, TransferRecord
from raftpay.payment_files.iso20022.values import END_TO_END_ID
from raftpay_lab.drills.system.shop import CURRENCY, ShopRequest
from raftpay_lab.drills.verification import ALL_THERE, DrillFinding, PaymentTally, SentPayment, finding, too_many

COMMANDS_MAX: Final = 4
TAKEOVER_S_MAX: Final = 30.0


class BookedTransfer(NamedTuple):
    """A transfer as the webhook receiver or the Parquet export has recorded it."""

    id: str
    debit_account: str
    credit_account: str
    moved: int
    # The amount by which the transfer changes the pending balances.
    held: int


@dataclass(frozen=True, slots=True, kw_only=True)
class SystemEvidence:
    """The records of the shop, the ledger, the webhook receiver and the export, taken when no hold is open any more."""

    # The shop's requests that got their expected answer.
    told: Sequence[ShopRequest]
    # Describes each unexpected answer that the shop got.
    surprises: Sequence[str]
    transfers: Sequence[TransferRecord]
    accounts: Sequence[AccountRecord]
    received: Sequence[BookedTransfer]
    exported: Sequence[BookedTransfer]


def name_of(record: TransferRecord) -> str:
    """Return the id by which the shop knows this transfer, which is the end-to-end id for an ISO 20022 payment."""
    return record.metadata.get(END_TO_END_ID, record.id)


def lacking(told: Iterable[ShopRequest], transfers: Iterable[TransferRecord]) -> list[SentPayment]:
    """Return the acknowledged payments that are missing from `transfers`."""
    there = set(map(name_of, transfers))
    return [line for write in told for line in write.lines if line.id not in there]


def agreement(seen: SystemEvidence) -> list[DrillFinding]:
    asked = [one for one in seen.transfers if not one.is_successor]
    records = {name_of(one): one for one in asked}
    tally = PaymentTally()
    for write in seen.told:
        for line in write.lines:
            found = records.get(line.id)
            tally.enter(line if found is None else line._replace(id=found.id), found)
            if write.moves:
                tally.count(line)
    sent = {line.id: write for write in seen.told for line in write.lines}
    accounts = sorted({*tally.debits, *tally.credits, *(one.id for one in seen.accounts)})
    altered = [*tally.altered, *(one.id for name, one in records.items() if name in sent and _differs(one, sent[name]))]
    refused = sum(write.is_refused for write in seen.told)
    return [
        finding("each answer to the application was right", seen.surprises, f"{refused:,} refusals among them"),
        finding(ALL_THERE, tally.missing, f"{len(sent):,} transfers", "missing"),
        finding("each says what was sent, and by whom", altered, "accounts, amounts and makers equal"),
        finding("nothing is doubled, and nothing else paid", too_many(map(name_of, asked), set(sent)), "each once"),
        finding(
            "application and ledger agree to the cent",
            tally.unequal(accounts, seen.accounts),
            f"{len(accounts):,} accounts",
        ),
        _agrees("receiver", seen.received, accounts, seen),
        _agrees("export", seen.exported, accounts, seen),
    ]


def _differs(record: TransferRecord, write: ShopRequest) -> bool:
    return record.by != write.by or write.value_date not in ("", str(record.value_date))


def _agrees(
    party: str, bookings: Sequence[BookedTransfer], accounts: Sequence[str], seen: SystemEvidence
) -> DrillFinding:
    tally = PaymentTally()
    held = Counter[str]()
    for one in bookings:
        tally.count(SentPayment(one.id, one.debit_account, one.credit_account, one.moved, CURRENCY))
        held[one.debit_account] += one.held
    booked = [one.id for one in bookings]
    due = {one.id for one in seen.transfers}
    wrong = [
        *(f"{name} is missing" for name in sorted(due.difference(booked))),
        *(f"{name} is one too many" for name in too_many(booked, due)),
        *tally.unequal(accounts, seen.accounts),
        *(f"{name} has {amount} on hold" for name, amount in held.items() if amount),
    ]
    return finding(f"{party} and ledger agree to the cent", wrong, f"{len(booked):,} transfers, each once")


def all_listed(lost: Sequence[SentPayment], listed: Collection[str], where: str) -> DrillFinding:
    """Check that every lost payment is in `listed`. Fail if nothing was lost, as the drill then tested nothing."""
    unlisted = [line.id for line in lost if line.id not in listed] if lost else ["nothing was lost"]
    return finding("every loss is listed", unlisted, f"all {len(lost):,} {where}")


def reconciled(
    lost: Sequence[SentPayment], listed: Collection[str], transfers: Sequence[TransferRecord]
) -> list[DrillFinding]:
    """Check that `raftpay reconcile` listed and restored every lost payment.

    `listed` has the ids that the command printed. `transfers` has the ledger's transfers right after the command,
    before the shop resends anything.
    """
    names = {name_of(one) for one in transfers if one.id in listed or one.transaction_id in listed}
    missing = sorted({line.id for line in lost}.difference(map(name_of, transfers)))
    return [
        all_listed(lost, names, "by reconcile"),
        finding("reconcile brings every loss back", missing, f"{len(lost):,} transfers", "missing"),
    ]


def listed_outcomes(
    expected: Mapping[str, str], printed: Mapping[str, Any], exit_code: int
) -> list[DrillFinding]:  # Any: the command prints arbitrary JSON
    """Check the JSON output of a `reconcile --apply` that must leave some lost requests for the operator to decide.

    `expected` maps request ids to the output list that must contain them. All other ids must be in "brought_back".
    """
    found = dict.fromkeys(printed["brought_back"], "brought_back")
    found |= {one["id"]: name for name in ("left", "omitted") for one in printed[name]}
    wrong = [
        f"{id_} is {found.get(id_, 'not listed')}"
        for id_ in {**expected, **found}
        if found.get(id_) != expected.get(id_, "brought_back")
    ]
    return [
        finding("each lost request has the right outcome", wrong, f"{len(found):,} listed by reconcile"),
        DrillFinding(
            "reconcile asks for a decision", exit_code == 1 and not printed["is_good"], f"exit code {exit_code}"
        ),
    ]


def no_split_brain(acknowledged_at: Sequence[float], *, cut_at: float, opened_at: float) -> DrillFinding:
    """Check that the cut-off primary kept acknowledging for a while, but stopped before the standby took over."""
    last = max(acknowledged_at, default=cut_at)
    found = f"it paid for {last - cut_at:.1f} s, and the standby opened after {opened_at - cut_at:.1f} s"
    return DrillFinding("the primary stops before the standby opens", cut_at < last < opened_at, found)


def left_out(mistake: str, omitted: Collection[str]) -> DrillFinding:
    return finding("the mistake, and nothing else, is listed as left out", sorted({mistake} ^ {*omitted}), mistake)


def copy_refused(tried: Iterable[CompletedProcess[str]]) -> DrillFinding:
    """Check that each of these commands failed, and failed because the ledger is a test copy."""
    wrong = [done.args[0] for done in tried if not done.returncode or "test copy" not in done.stderr]
    return finding("the copy sends and exports nothing", wrong, "relay and export refuse it")


def few_commands(commands: Sequence[str]) -> DrillFinding:
    claim = f"at most {COMMANDS_MAX} commands lead to agreement"
    return DrillFinding(claim, len(commands) <= COMMANDS_MAX, f"{len(commands)}: {', '.join(commands)}")


def taken_over(after_s: float) -> DrillFinding:
    claim = f"the other relay sends within {TAKEOVER_S_MAX:g} s"
    return DrillFinding(claim, after_s <= TAKEOVER_S_MAX, f"the receiver waited {after_s:.0f} s")
