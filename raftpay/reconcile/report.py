"""Summarizes the comparison of the old and the new ledger, and writes what is missing into files that bring it back.

There are four files: accounts for `raftpay account load`; payments for `raftpay pay`; transactions and anything with
metadata for `raftpay transaction load`; and the cases that a person must decide, each with its command. Together they
contain everything that is missing, except transfers that moved no money in the end, and mistakes that the restore was
meant to undo.
"""

import os
import shlex
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from itertools import groupby
from pathlib import Path
from typing import Final, Self, TextIO

from raftpay import money
from raftpay.app.json_lines import Event, line_of
from raftpay.errors import ConfigError, StorageError
from raftpay.ledger import (
    AUDIT_ACCOUNT,
    Account,
    AccountFlag,
    AccountRecord,
    Condition,
    Ledger,
    Transaction,
    TransferFlag,
    TransferRecord,
)
from raftpay.ledger.fields import encode_metadata
from raftpay.ledger.flags import BALANCING, CLOSING, LINKED, OPENED_IMPORTED
from raftpay.ledger.records import spendable
from raftpay.money.units import NO_UNITS, Units, units_in
from raftpay.payments import csv_writer, moment
from raftpay.payments.csv_export import ACCOUNT_COLUMNS, PAYMENT_COLUMNS, account_line, payment_line
from raftpay.reconcile.comparison import (
    UNSAFE_TO_RESEND,
    AccountFinding,
    LedgerReader,
    TransferFate,
    TransferFinding,
    as_sent,
    compare_accounts,
    compare_transfers,
    identity_of,
    revise_transaction,
    transaction_as_sent,
)
from raftpay.reconcile.mistakes import MistakeFilter

DECISION_COLUMNS: Final = ("why", "command", "id", "debit_account", "credit_account", "amount", "currency", "time")
# A summary lists at most this many ids for each kind of finding.
_NAMED_MAX: Final = 20
_TARGETED: Final = {
    TransferFlag.POST_PENDING: "--post",
    TransferFlag.ADJUST: "--adjust",
    TransferFlag.VOID_PENDING: "--void",
    TransferFlag.REVERSAL: "--reverse",
}
_EXACT: Final = BALANCING | CLOSING
_OPTIONS: Final = (TransferFlag.PENDING, *TransferFlag(_EXACT), TransferFlag.FORCED, TransferFlag.KEEP_REST)
_LIMITS: Final = {
    "debit": AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS,
    "credit": AccountFlag.CREDITS_MUST_NOT_EXCEED_DEBITS,
}


@dataclass(slots=True)
class FindingTotals:
    """Counts the findings of one kind, and sums their amounts."""

    count: int = 0
    # The total amount for each currency, in minor units.
    amounts: dict[str, int] = field(default_factory=dict)
    # The ids of the first few differences of this kind.
    first: list[str] = field(default_factory=list)

    def add(self, id_: str, currency: str = "", amount: int = 0) -> None:
        self.count += 1
        if currency:
            self.add_amount(currency, amount)
        if len(self.first) < _NAMED_MAX:
            self.first.append(id_)

    def add_amount(self, currency: str, amount: int) -> None:
        self.amounts[currency] = self.amounts.get(currency, 0) + amount


@dataclass(slots=True)
class ReconcileSummary:
    """Holds the totals of all differences between the old and the new ledger."""

    transfers: dict[TransferFate, FindingTotals] = field(
        default_factory=lambda: {fate: FindingTotals() for fate in TransferFate}
    )
    # The pending transfers that are open only because their post or void was lost.
    open_holds: FindingTotals = field(default_factory=FindingTotals)
    missing_accounts: FindingTotals = field(default_factory=FindingTotals)
    # The accounts whose currency, code, reference, flags, status, overdraft limit or metadata differ from before.
    altered_accounts: FindingTotals = field(default_factory=FindingTotals)
    # The ids that only the old ledger has refused. The caller of `reconcile` fills this in from `lost_refusals`.
    missing_refusals: FindingTotals = field(default_factory=FindingTotals)

    @property
    def is_good(self) -> bool:
        """Return whether the new ledger has everything that was in the old ledger."""
        missing = (TransferFate.OTHERWISE, TransferFate.LOST, TransferFate.DECIDE)
        counts = [self.transfers[fate].count for fate in missing]
        return not any((*counts, self.missing_accounts.count, self.altered_accounts.count, self.missing_refusals.count))


def reconcile(
    old: Ledger,
    new: LedgerReader,
    *,
    certain_until: int,
    now_ns: int,
    files: "ReportFiles | None" = None,
    mistake_filter: MistakeFilter | None = None,
    trusts_ids: bool = False,
) -> ReconcileSummary:
    """Compare the ledgers, write what is missing to `files`, and return a summary.

    `mistake_filter` is None if the loss was accidental. `compare_transfers` explains the other arguments. Raises
    ConfigError if a named mistake is not among the differences.
    """
    summary = ReconcileSummary()
    order = _DecisionOrder(old)
    if files is not None:
        files.units |= units_in(old.settings)
    for account in compare_accounts(old, new):
        if mistake_filter is not None and mistake_filter.try_match(account.then.id):
            continue
        tally = summary.missing_accounts if account.now is None else summary.altered_accounts
        tally.add(account.then.id, account.then.currency)
        if files is not None and mistake_filter is None:
            files.add_account(account)
        elif files is not None and mistake_filter is not None:
            files.add_suspect_account(account, may_open=mistake_filter.is_named)
    findings = compare_transfers(old, new, certain_until=certain_until, now_ns=now_ns, trusts_ids=trusts_ids)
    for (transaction_id, _), group in groupby(findings, _unit_of):
        legs = list(group)
        legs = legs if mistake_filter is None else mistake_filter.revise_all(legs)
        (whole,) = old.lookup_transactions([transaction_id]) if transaction_id else (None,)
        legs = order.revise(legs, []) if whole is None else order.revise(revise_transaction(legs), whole.conditions)
        for found in legs:
            record = found.record
            summary.transfers[found.fate].add(record.id, record.currency, record.amount)
            if found.hold is not None:
                summary.open_holds.add(found.hold.id, found.hold.currency, found.hold.amount)
        if files is not None and whole is not None:
            files.add_transaction(transaction_as_sent(whole), legs)
        elif files is not None:
            files.add_transfer(legs[0])
    if mistake_filter is not None:
        mistake_filter.check_all_seen()
    if files is not None:
        files.add_restrictions()
    return summary


def _unit_of(found: TransferFinding) -> tuple[str, object]:
    """Return a grouping key that is equal for the legs of one old transaction, and unique for any other finding."""
    if found.then is not None and found.then.transaction_id:
        return found.then.transaction_id, None
    return "", (found.record.id, found.then is None)


class _DecisionOrder:
    """Keeps lost payments in their original order when an earlier one needs an operator's decision.

    The decisions file is paid last. So a later payment moves into it too if it may need the earlier payment's money, or
    take money that the earlier payment needs. Out of order, one of the two could be refused, which uses up its id.
    For the same reason, nothing gets a command that depends on a decision without one.
    """

    def __init__(self, old: Ledger) -> None:
        self._old = old
        # For each account and side, the id of the undecided payment that later ones must wait for, and whether the
        # report offers a command for that payment.
        self._waits: dict[tuple[str, str], tuple[str, bool]] = {}
        # The ids of the undecided transfers that have no command.
        self._without_command: set[str] = set()

    def revise(self, legs: list[TransferFinding], conditions: Sequence[Condition]) -> list[TransferFinding]:
        """Leave a lost transfer or transaction to the operator too, if it depends on an earlier undecided payment."""
        fate = legs[0].fate
        records = [leg.record for leg in legs]
        # Transfers that were withheld because of a mistake delay nothing here. mistakes.py tracks what depends on them,
        # and lets the operator overrule that with --unaffected.
        if fate not in (TransferFate.LOST, TransferFate.DECIDE) or (
            legs[0].is_withheld and legs[0].why not in UNSAFE_TO_RESEND
        ):
            return legs
        sides = [side for one in records for side in ((one.debit_account, "debit"), (one.credit_account, "credit"))]
        # Conditions, balancing transfers and closing transfers depend on an account's exact balance. So they wait for
        # every earlier decision on that account, even if it has no limit.
        exact = [one.account_id for one in conditions]
        exact += [name for one in records if one.flags & _EXACT for name in (one.debit_account, one.credit_account)]
        earlier = [self._waits[key] for key in (*sides, *((name, "any") for name in exact)) if key in self._waits]
        earlier += [(one.target_id, False) for one in records if one.target_id in self._without_command]
        if earlier:
            first, is_safe = min(earlier, key=lambda wait: wait[1])
            legs = [_put_after(first, leg, is_safe=is_safe) for leg in legs]
        if legs[0].fate is TransferFate.DECIDE:
            has_command = _has_command(legs[0])
            if not has_command:
                self._without_command.update(record.id for record in records)
            for key in self._guarded([*(name for name, _ in sides), *exact], exact):
                if self._waits.get(key, ("", True))[1]:
                    self._waits[key] = records[0].id, has_command
        return legs

    def _guarded(self, ids: Sequence[str], exact: Sequence[str]) -> Iterator[tuple[str, str]]:
        for account in filter(None, self._old.lookup_accounts(ids)):
            yield account.id, "any"
            yield from (
                (account.id, side) for side, flag in _LIMITS.items() if account.flags & flag or account.id in exact
            )


def _put_after(first: str, leg: TransferFinding, *, is_safe: bool) -> TransferFinding:
    """Make `leg` a decision that follows the one about `first`. `is_safe` says whether that one has a command."""
    why = f"It must come after {first}"
    if is_safe or not _has_command(leg):
        return replace(leg, fate=TransferFate.DECIDE, why=leg.why or why)
    reasons = filter(None, (leg.why, f"{why}: reconcile again when that is back"))
    return replace(leg, fate=TransferFate.DECIDE, why=". ".join(reasons), is_withheld=True)


def _has_command(leg: TransferFinding) -> bool:
    if leg.is_withheld or leg.why in UNSAFE_TO_RESEND:
        return False
    return bool(leg.record.transaction_id or _command(leg.record))


class ReportFiles:
    """Writes the files that bring back what was lost: NAME.csv, NAME.accounts.csv, NAME.jsonl and NAME.decide.csv.

    Use it as a context manager. On exit, the files that are not empty get their final names. After an error, no file is
    left.
    """

    def __init__(self, path: Path) -> None:
        """Raise ConfigError if a report file exists: it may be from an earlier reconcile, and partly paid."""
        # The decimals of the old ledger's custom units, which are filled in once that ledger has been read.
        self.units: dict[str, int] = {}
        self.payments = _OutputFile(path, PAYMENT_COLUMNS, self.units)
        self.accounts = _OutputFile(path.with_suffix(f".accounts{path.suffix}"), ACCOUNT_COLUMNS, self.units)
        self.decisions = _OutputFile(path.with_suffix(f".decide{path.suffix}"), DECISION_COLUMNS)
        self.rest = _OutputFile(path.with_suffix(".jsonl" if path.suffix != ".jsonl" else ".rest.jsonl"), ())
        # The accounts that appear in the JSON lines file. Their later payments go there too, so as to stay in order.
        self._in_rest: set[str] = set()
        # The number of lines about accounts at the top of the decisions file. Payments may depend on them.
        self.of_accounts = 0
        # The lost freezes and lowered limits, as (reason, command, account id), kept for `add_restrictions`.
        self._restrictions: list[tuple[str, list[str], str]] = []

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: object) -> None:
        for table in (self.payments, self.accounts, self.rest, self.decisions):
            table.close(is_complete=error is None)

    def add_account(self, found: AccountFinding) -> None:
        then = found.then
        now = found.now
        if now is not None and identity_of(now) != identity_of(then):
            self._decide("It had another currency, code, reference or flags", [], then.id)
        if now is not None and now.metadata != then.metadata:
            options = _metadata_options(then.metadata)
            removed = [f"--remove={key}" for key in now.metadata if key not in then.metadata]
            update = [] if options is None else ["account", "update", then.id, *options, *removed]
            self._decide("It had other metadata", update, then.id)
        if now is None:
            self._open(then)
        elif now.overdraft_limit != then.overdraft_limit:
            limit = ["account", "limit", then.id, str(then.overdraft_limit), "--minor"]
            limit += ["--force"] * (spendable(then.balance, then.debits_pending, then.overdraft_limit) < 0)
            if then.overdraft_limit > now.overdraft_limit:
                self._decide("It had another overdraft limit", limit, then.id)
            else:
                self._restrictions.append(("It had another overdraft limit", limit, then.id))
        status = "open" if now is None else now.status
        if (then.status, status) == ("frozen", "open"):
            self._restrictions.append(("It was frozen", ["account", "freeze", then.id], then.id))
        elif now is not None and then.status != status:
            command = ["account", "unfreeze", then.id] if (then.status, status) == ("open", "frozen") else []
            self._decide(f"It was {then.status}, and is {status} now", command, then.id)
        self.of_accounts = self.decisions.count

    def add_suspect_account(self, found: AccountFinding, *, may_open: bool) -> None:
        """Report an account that differs after a point-in-time restore. The difference may have been intended."""
        then = found.then
        if found.now is None and may_open:
            self._open(then)
            if then.status == "open":
                return
        limit = money.format(then.overdraft_limit, then.currency, exponent=self.units.get(then.currency))
        why = f"The account was {then.status}, with overdraft limit {limit}"
        why += f" and the metadata {encode_metadata(then.metadata)}" if then.metadata else ""
        self._decide(f"{why}. The restore may have been meant to undo that", [], then.id)
        self.of_accounts = self.decisions.count

    def _open(self, account: AccountRecord) -> None:
        if not account.metadata:
            self.accounts.add(account_line(account, self.units), account.currency)
            return
        flags = account.flags & ~(LINKED | OPENED_IMPORTED)
        fields = account.id, account.currency, account.code, flags, account.reference, account.overdraft_limit
        self._add_to_rest(Account(*fields, 0, account.metadata), [account.id])

    def _add_to_rest(self, event: Event, accounts: Sequence[str]) -> None:
        self.rest.add([line_of(event)], "")
        self._in_rest.update(accounts)

    def add_transaction(self, event: Transaction, legs: Sequence[TransferFinding]) -> None:
        """Write a lost transaction to the JSON or the decisions file. `legs` come from `revise_transaction`."""
        if legs[0].fate is TransferFate.LOST:
            used = [name for leg in legs for name in (leg.record.debit_account, leg.record.credit_account)]
            self._add_to_rest(event, [*used, *(one.account_id for one in event.conditions)])
            return
        # The command for the whole transaction is written only on the line of its first leg.
        words = ["transaction", "load", "--line", line_of(event)]
        for leg in legs:
            if leg.fate is TransferFate.DECIDE:
                self._decide(
                    f"A leg of {event.id}. {leg.explanation}",
                    [] if leg.is_withheld else words,
                    leg.record.id,
                    leg.record,
                )
                words = []
            else:
                self.add_transfer(leg)

    def add_transfer(self, found: TransferFinding) -> None:
        record = found.record
        accounts = record.debit_account, record.credit_account
        if found.fate is TransferFate.LOST and (
            record.metadata or record.value_date or not self._in_rest.isdisjoint(accounts)
        ):
            self._add_to_rest(as_sent(record), accounts)
        elif found.fate is TransferFate.LOST:
            self.payments.add(payment_line(as_sent(record), self.units), record.currency)
        elif found.fate is TransferFate.DECIDE:
            words = _command(record) if _has_command(found) else []
            self._decide(found.explanation, words, record.id, record)
        elif found.fate is TransferFate.OTHERWISE:
            self._decide(found.why or "Its id stands for another transfer now", [], record.id, record)

    def add_restrictions(self) -> None:
        """Write the lost freezes and lowered limits. Call this last, so that they do not block the lost payments."""
        for restriction in self._restrictions:
            self._decide(*restriction)

    def _decide(self, why: str, words: Sequence[str], id_: str, record: TransferRecord | None = None) -> None:
        about = ["", "", "", "", ""]
        if record is not None:
            amount = money.format(record.amount, record.currency, exponent=self.units.get(record.currency))
            about = [record.debit_account, record.credit_account, amount, record.currency, moment(record.timestamp)]
        self.decisions.add([why, shlex.join(["raftpay", *words]) if words else "", id_, *about], about[3])


class _OutputFile:
    """Writes one report file, under a temporary name until it is complete. It is CSV if `columns` is not empty.

    `options` lists the command-line options with which `raftpay` accepts the file's non-ISO currencies.
    """

    def __init__(self, path: Path, columns: Sequence[str], units: Units = NO_UNITS) -> None:
        if path.exists():
            raise ConfigError(f"{path} exists and is not replaced: move it away, or name another file")
        self.path = path
        self._columns = columns
        self._units = units
        self._partial = path.with_name(f"{path.name}.partial")
        self._file: TextIO | None = None
        self.count = 0
        self._currencies: dict[str, None] = {}

    def add(self, line: Sequence[str], currency: str) -> None:
        with self._as_storage_error():
            if self._file is None:
                self._file = self._partial.open("w", encoding="utf-8", newline="")
                if self._columns:
                    csv_writer.CsvWriter(self._file).writerow(self._columns)
            if self._columns:
                csv_writer.CsvWriter(self._file).writerow(line)
            else:
                self._file.write(f"{line[0]}\n")
        self.count += 1
        self._currencies[currency] = None

    @property
    def options(self) -> list[str]:
        unknown = (currency for currency in self._currencies if currency not in money.EXPONENTS)
        declared = {code: ("--exponent", f"{code}={decimals}") for code, decimals in self._units.items()}
        return [word for code in unknown for word in declared.get(code, ("--own-currency", code))]

    def close(self, *, is_complete: bool) -> None:
        if self._file is None:
            return
        if not is_complete:
            # Errors from closing are ignored, because an earlier error is already being raised.
            with suppress(OSError):
                self._file.close()
            self._partial.unlink()
            return
        with self._as_storage_error():
            self._file.close()
            os.replace(self._partial, self.path)

    @contextmanager
    def _as_storage_error(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            raise StorageError(f"{self._partial} cannot be written: {error.strerror}") from error


def _command(record: TransferRecord) -> list[str]:
    """Return the `raftpay` arguments that resend a transfer under its id, or [] if no command can express it."""
    sent = as_sent(record)
    flags = TransferFlag(sent.flags)
    metadata = _metadata_options(record.metadata)
    if (
        metadata is None
        or record.debit_account == AUDIT_ACCOUNT
        or flags & ~TransferFlag(sum(_TARGETED) + sum(_OPTIONS))
    ):
        return []
    target = next((option for flag, option in _TARGETED.items() if flags & flag), None)
    words = [record.debit_account, record.credit_account] if target is None else [target, record.target_id]
    if not flags & TransferFlag.VOID_PENDING:
        words += [str(sent.amount), "--minor"]
    words += ["--id", record.id]
    words += [f"--{str(flag.name).lower().replace('_', '-')}" for flag in _OPTIONS if flags & flag]
    words += ["--timeout", str(record.timeout_s)] if record.timeout_s else []
    words += [f"--value-date={record.value_date}"] if record.value_date else []
    words += ["--code", str(record.code)] if record.code else []
    return ["transfer", *words, *([f"--reference={record.reference}"] if record.reference else []), *metadata]


def _metadata_options(metadata: Mapping[str, str]) -> list[str] | None:
    """Return the `--metadata` options for this metadata, or None if a key contains "=" and so cannot be expressed."""
    return (
        None if any("=" in key for key in metadata) else [f"--metadata={key}={text}" for key, text in metadata.items()]
    )
