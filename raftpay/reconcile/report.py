"""Summarizes the comparison of the old and the new ledger, and writes what is missing into files that bring it back.

There are four files: accounts for `raftpay account load`; payments for `raftpay pay`; transactions and anything with
metadata for `raftpay transaction load`; and the cases that a person must decide, each with its command. Together they
contain everything that is missing, except transfers that moved no money in the end, and mistakes that the restore was
meant to undo.

This is what `raftpay reconcile` does without `--apply`. In the findings, `then` is a record of the old ledger, from
before the loss, and `now` is the record with the same id in the new, live ledger.
"""

import os
import shlex
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from itertools import groupby
from pathlib import Path
from typing import Final, Self, TextIO

from raftpay import money
from raftpay.app.json_lines import Event, line_of
from raftpay.errors import ConfigError, StorageError
from raftpay.ledger import (
    Account,
    AccountRecord,
    Ledger,
    Transaction,
    TransactionRecord,
    TransferRecord,
)
from raftpay.ledger.fields import encode_metadata
from raftpay.ledger.flags import LINKED, OPENED_IMPORTED
from raftpay.ledger.records import spendable
from raftpay.money.units import NO_UNITS, Units, units_in
from raftpay.payment_files import csv_writer, moment
from raftpay.payment_files.csv_export import ACCOUNT_COLUMNS, PAYMENT_COLUMNS, account_line, payment_line
from raftpay.reconcile.commands import has_command, metadata_options, transfer_command
from raftpay.reconcile.comparison import (
    AccountFinding,
    LedgerReader,
    TransferFate,
    TransferFinding,
    compare_accounts,
    compare_transfers,
    identity_of,
    revise_transaction,
)
from raftpay.reconcile.decision_order import DecisionOrder
from raftpay.reconcile.mistakes import MistakeFilter
from raftpay.reconcile.requests import as_sent, transaction_as_sent

DECISION_COLUMNS: Final = ("why", "command", "id", "debit_account", "credit_account", "amount", "currency", "time")
# A summary lists at most this many ids for each kind of finding.
_NAMED_MAX: Final = 20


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

    def add_transfers(self, findings: Sequence[TransferFinding]) -> None:
        for finding in findings:
            record = finding.record
            self.transfers[finding.fate].add(record.id, record.currency, record.amount)
            if (hold := finding.hold) is not None:
                self.open_holds.add(hold.id, hold.currency, hold.amount)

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
    # The old ledger's transfers after the ledger time `certain_until` may never have been committed. With `trusts_ids`,
    # an equal payment under another id is no reason to suspect that a lost one has been made again.
    summary = ReconcileSummary()
    if files is not None:
        files.units |= units_in(old.settings)
    _report_accounts(compare_accounts(old, new), summary, files, mistake_filter)
    findings = compare_transfers(old, new, certain_until=certain_until, now_ns=now_ns, trusts_ids=trusts_ids)
    for transaction, legs in _revised_units(old, findings, mistake_filter):
        summary.add_transfers(legs)
        if files is None:
            continue
        if transaction is None:
            files.add_transfer(legs[0])
        else:
            files.add_transaction(transaction_as_sent(transaction), legs)
    if mistake_filter is not None:
        mistake_filter.check_all_seen()
    if files is not None:
        files.add_restrictions()
    return summary


def _report_accounts(
    findings: Iterable[AccountFinding],
    summary: ReconcileSummary,
    files: "ReportFiles | None",
    mistake_filter: MistakeFilter | None,
) -> None:
    for account in findings:
        if mistake_filter is not None and mistake_filter.try_match(account.then.id):
            continue
        tally = summary.missing_accounts if account.now is None else summary.altered_accounts
        tally.add(account.then.id, account.then.currency)
        if files is None:
            continue
        if mistake_filter is None:
            files.add_account(account)
        else:
            # `is_named` is true if the operator has named the mistakes, and this account is not one of them.
            files.add_suspect_account(account, may_open=mistake_filter.is_named)


def _revised_units(
    old: Ledger, findings: Iterable[TransferFinding], mistake_filter: MistakeFilter | None
) -> Iterator[tuple[TransactionRecord | None, list[TransferFinding]]]:
    """Yield each transaction with the findings of its legs, and each other finding alone, with None.

    Three steps may keep a lost transfer out of the files that can be paid at once:
    1. `mistake_filter` withholds it if it is a mistake that the restore was meant to undo, or depends on one.
    2. `revise_transaction` makes sure that all legs of a transaction come back, or none does.
    3. `DecisionOrder` leaves it to the operator if it must stay behind an earlier payment that needs a decision.
    """
    order = DecisionOrder(old)
    for (transaction_id, _), group in groupby(findings, _unit_of):
        legs = list(group)
        if mistake_filter is not None:
            legs = mistake_filter.revise_all(legs)
        transaction = old.lookup_transactions([transaction_id])[0] if transaction_id else None
        if transaction is None:
            yield None, order.revise(legs, [])
        else:
            yield transaction, order.revise(revise_transaction(legs), transaction.conditions)


def _unit_of(finding: TransferFinding) -> tuple[str, object]:
    """Return a grouping key that is equal for the legs of one old transaction, and unique for any other finding."""
    if finding.then is not None and finding.then.transaction_id:
        return finding.then.transaction_id, None
    # The last part tells a finding about a new transfer from one about an old transfer with the same id.
    return "", (finding.record.id, finding.then is None)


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
        # The JSON lines file, for everything that the CSV files cannot express.
        self.rest = _OutputFile(path.with_suffix(".jsonl" if path.suffix != ".jsonl" else ".rest.jsonl"), columns=())
        # The accounts that appear in the JSON lines file. Their later payments go there too, so as to stay in order.
        self._accounts_in_json: set[str] = set()
        # The number of lines about accounts at the top of the decisions file. Payments may depend on them.
        self.of_accounts = 0
        # The lost freezes and lowered limits, as (reason, command, account id), kept for `add_restrictions`.
        self._restrictions: list[tuple[str, list[str], str]] = []

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: object) -> None:
        for table in (self.payments, self.accounts, self.rest, self.decisions):
            table.close(is_complete=error is None)

    def add_account(self, finding: AccountFinding) -> None:
        """Write what brings back a missing account, or restores the settings of an account that differs."""
        then = finding.then
        now = finding.now
        if now is None:
            self._add_missing_account(then)
            if then.status == "frozen":
                self._add_lost_freeze(then.id)
        else:
            if identity_of(now) != identity_of(then):
                self._add_decision("It had another currency, code, reference or flags", [], then.id)
            if now.metadata != then.metadata:
                self._add_other_metadata(then, now)
            if now.overdraft_limit != then.overdraft_limit:
                self._add_other_limit(then, now)
            if now.status != then.status:
                self._add_other_status(then, now)
        self.of_accounts = self.decisions.count

    def _add_other_metadata(self, then: AccountRecord, now: AccountRecord) -> None:
        options = metadata_options(then.metadata)
        removed = [f"--remove={key}" for key in now.metadata if key not in then.metadata]
        command = [] if options is None else ["account", "update", then.id, *options, *removed]
        self._add_decision("It had other metadata", command, then.id)

    def _add_other_limit(self, then: AccountRecord, now: AccountRecord) -> None:
        why = "It had another overdraft limit"
        command = ["account", "limit", then.id, str(then.overdraft_limit), "--minor"]
        if spendable(then.balance, then.debits_pending, then.overdraft_limit) < 0:
            command.append("--force")
        # Lost payments may need a higher limit, so that comes before them. A lower limit could block them, so it is
        # last.
        if then.overdraft_limit > now.overdraft_limit:
            self._add_decision(why, command, then.id)
        else:
            self._restrictions.append((why, command, then.id))

    def _add_other_status(self, then: AccountRecord, now: AccountRecord) -> None:
        statuses = then.status, now.status
        if statuses == ("frozen", "open"):
            self._add_lost_freeze(then.id)
            return
        command = ["account", "unfreeze", then.id] if statuses == ("open", "frozen") else []
        self._add_decision(f"It was {then.status}, and is {now.status} now", command, then.id)

    def _add_lost_freeze(self, account_id: str) -> None:
        self._restrictions.append(("It was frozen", ["account", "freeze", account_id], account_id))

    def add_suspect_account(self, finding: AccountFinding, *, may_open: bool) -> None:
        """Report an account that differs after a point-in-time restore. The difference may have been intended.

        With `may_open`, a missing account is opened again. Every other difference is left to the operator.
        """
        then = finding.then
        if finding.now is None and may_open:
            self._add_missing_account(then)
            if then.status == "open":
                return
        limit = money.format(then.overdraft_limit, then.currency, exponent=self.units.get(then.currency))
        why = f"The account was {then.status}, with overdraft limit {limit}"
        if then.metadata:
            why += f" and the metadata {encode_metadata(then.metadata)}"
        self._add_decision(f"{why}. The restore may have been meant to undo that", [], then.id)
        self.of_accounts = self.decisions.count

    def _add_missing_account(self, account: AccountRecord) -> None:
        """Write an account to the accounts file or, if it has metadata, to the JSON lines file."""
        if not account.metadata:
            self.accounts.add(account_line(account, self.units), account.currency)
            return
        flags = account.flags & ~(LINKED | OPENED_IMPORTED)
        fields = account.id, account.currency, account.code, flags, account.reference, account.overdraft_limit
        # The 0 is the timestamp. `Account` warns about a needless overdraft limit of 0 if that is passed by keyword or
        # as the last positional argument, so all fields are passed by position.
        self._add_to_json(Account(*fields, 0, account.metadata), [account.id])

    def _add_to_json(self, event: Event, accounts: Sequence[str]) -> None:
        self.rest.add([line_of(event)], currency="")
        self._accounts_in_json.update(accounts)

    def add_transaction(self, event: Transaction, legs: Sequence[TransferFinding]) -> None:
        """Write a lost transaction to the JSON or the decisions file. `legs` come from `revise_transaction`."""
        if legs[0].fate is TransferFate.LOST:
            account_ids = [name for leg in legs for name in (leg.record.debit_account, leg.record.credit_account)]
            self._add_to_json(event, [*account_ids, *(condition.account_id for condition in event.conditions)])
            return
        # A leg `is_withheld` if no command may be offered for it, for example because it may be a mistake.
        # The command for the whole transaction is written only on the line of its first leg.
        words = ["transaction", "load", "--line", line_of(event)]
        for leg in legs:
            if leg.fate is TransferFate.DECIDE:
                self._add_decision(
                    f"A leg of {event.id}. {leg.explanation}",
                    [] if leg.is_withheld else words,
                    leg.record.id,
                    leg.record,
                )
                words = []
            else:
                self.add_transfer(leg)

    def add_transfer(self, finding: TransferFinding) -> None:
        """Write a finding to the file that fits its fate. Nothing is written if it calls for no action."""
        record = finding.record
        accounts = record.debit_account, record.credit_account
        needs_json = record.metadata or record.value_date or self._accounts_in_json.intersection(accounts)
        if finding.fate is TransferFate.LOST and needs_json:
            self._add_to_json(as_sent(record), accounts)
        elif finding.fate is TransferFate.LOST:
            self.payments.add(payment_line(as_sent(record), self.units), record.currency)
        elif finding.fate is TransferFate.DECIDE:
            words = transfer_command(record) if has_command(finding) else []
            self._add_decision(finding.explanation, words, record.id, record)
        elif finding.fate is TransferFate.OTHERWISE:
            self._add_decision(finding.why or "Its id stands for another transfer now", [], record.id, record)

    def add_restrictions(self) -> None:
        """Write the lost freezes and lowered limits. Call this last, so that they do not block the lost payments."""
        for restriction in self._restrictions:
            self._add_decision(*restriction)

    def _add_decision(self, why: str, words: Sequence[str], id_: str, record: TransferRecord | None = None) -> None:
        """Write a line of the decisions file. `words` are the arguments of its command, or [] if it offers none."""
        transfer_cells = ["", "", "", "", ""]
        currency = ""
        if record is not None:
            currency = record.currency
            amount = money.format(record.amount, currency, exponent=self.units.get(currency))
            transfer_cells = [record.debit_account, record.credit_account, amount, currency, moment(record.timestamp)]
        command = shlex.join(["raftpay", *words]) if words else ""
        self.decisions.add([why, command, id_, *transfer_cells], currency)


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
        # The currencies that occur in the file. The dict serves as an ordered set.
        self._currencies: dict[str, None] = {}

    def add(self, line: Sequence[str], currency: str) -> None:
        """Write one line, given as its cells. In a file without columns, the only cell is the whole line."""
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
        words = []
        for currency in self._currencies:
            if currency in money.EXPONENTS:
                continue
            if currency in self._units:
                words += ["--exponent", f"{currency}={self._units[currency]}"]
            else:
                words += ["--own-currency", currency]
        return words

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
