"""Writes the `raftpay` commands that the decisions file offers for lost transfers.

The decisions file is the CSV file in which `raftpay reconcile` lists what a person must decide (report.py). Where it is
safe, a line has a command that sends the lost transfer again under its original id, such as `raftpay transfer alice bob
500 --minor --id rent-7`.
"""

from collections.abc import Mapping
from typing import Final

from raftpay.ledger import (
    AUDIT_ACCOUNT,
    TransferFlag,
    TransferRecord,
)
from raftpay.ledger.flags import BALANCING, CLOSING
from raftpay.reconcile.comparison import (
    TransferFinding,
)
from raftpay.reconcile.requests import as_sent

# A transfer with one of these flags acts on an earlier transfer, its target. The option takes the target's id.
_TARGET_OPTIONS: Final = {
    TransferFlag.POST_PENDING: "--post",
    TransferFlag.ADJUST: "--adjust",
    TransferFlag.VOID_PENDING: "--void",
    TransferFlag.REVERSAL: "--reverse",
}
# Each of these flags has an option of the same name.
_SWITCHES: Final = (
    TransferFlag.PENDING,
    *TransferFlag(BALANCING | CLOSING),
    TransferFlag.FORCED,
    TransferFlag.KEEP_REST,
)
# All the flags for which `raftpay transfer` has an option.
_EXPRESSIBLE: Final = TransferFlag(sum(_TARGET_OPTIONS) + sum(_SWITCHES))


def has_command(leg: TransferFinding) -> bool:
    """Return whether a command can safely resend this lost transfer, or its transaction."""
    if leg.is_unsafe_to_resend:
        return False
    return bool(leg.record.transaction_id or transfer_command(leg.record))


def transfer_command(record: TransferRecord) -> list[str]:
    """Return the `raftpay` arguments that resend a transfer under its id, or [] if no command can express it."""
    sent = as_sent(record)
    flags = TransferFlag(sent.flags)
    metadata = metadata_options(record.metadata)
    # A transfer from AUDIT_ACCOUNT is the ledger's own record of an admin action, which no client can send.
    if metadata is None or record.debit_account == AUDIT_ACCOUNT or flags & ~_EXPRESSIBLE:
        return []
    target_option = next((option for flag, option in _TARGET_OPTIONS.items() if flags & flag), None)
    words = (
        [record.debit_account, record.credit_account] if target_option is None else [target_option, record.target_id]
    )
    if not flags & TransferFlag.VOID_PENDING:
        words += [str(sent.amount), "--minor"]
    words += ["--id", record.id]
    words += [_switch_for(flag) for flag in _SWITCHES if flags & flag]
    if record.timeout_s:
        words += ["--timeout", str(record.timeout_s)]
    if record.value_date:
        words += [f"--value-date={record.value_date}"]
    if record.code:
        words += ["--code", str(record.code)]
    if record.reference:
        words += [f"--reference={record.reference}"]
    return ["transfer", *words, *metadata]


def _switch_for(flag: TransferFlag) -> str:
    return "--" + str(flag.name).lower().replace("_", "-")


def metadata_options(metadata: Mapping[str, str]) -> list[str] | None:
    """Return the `--metadata` options for this metadata, or None if a key contains "=" and so cannot be expressed."""
    if any("=" in key for key in metadata):
        return None
    return [f"--metadata={key}={text}" for key, text in metadata.items()]
