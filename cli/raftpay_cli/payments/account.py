"""The `raftpay account` commands, which open, show, list, freeze and update accounts.

Each command returns its exit code. `emit` prints a result as JSON with --json, and otherwise as text. After a change,
`settings.mark_done` fixes the exit code, so that a failure to print cannot make a script repeat the change. `account
load` and `account close` are defined beside the commands whose code they share.

With `follows_switch`, the client also finds a standby cluster that has taken over, if --address lists it.
"""

from collections.abc import Iterator, Mapping
from importlib import import_module
from typing import Any, ClassVar, Final

import click

from raftpay.app.requests import account_of
from raftpay.app.views import names_of
from raftpay.client import Outcome
from raftpay.model import OperatorResult, money
from raftpay.model.internal_accounts import SYSTEM_PREFIX
from raftpay.model.money.units import FIXED, check_agree
from raftpay.model.records import AccountRecord, AccountsQuery
from raftpay.model.types import AccountFlag, FreezeOnly, OperatorAction
from raftpay_cli.amounts import (
    MINOR_HELP,
    format_amount,
    format_money,
    normalize_currency_argument,
    parse_account_amount,
)
from raftpay_cli.command import CliGroup, pass_settings
from raftpay_cli.exits import ExitCode
from raftpay_cli.ledger_client import (
    fetch_up_to,
    open_client,
    record_json,
    report_not_found,
    report_refusal,
    result_json,
)
from raftpay_cli.output import emit, format_time, key_value_table, say, styled_word, table
from raftpay_cli.parts import Table, Text
from raftpay_cli.payments.options import SEARCH_HELP, id_option, label_rows, metadata_option
from raftpay_cli.settings import CliSettings

LIST_LIMIT: Final = 100
# The advice for a currency that neither ISO 4217 nor the ledger knows.
_OWN_UNIT_ADVICE: Final = (
    "If it is your own unit, record its decimals with `raftpay unit set`, or count it in whole numbers: --own-currency"
)
# Maps an option of `create` to the account flag that it sets.
_FLAGS: Final = {"no_overdraft": "debits_must_not_exceed_credits", "no_surplus": "credits_must_not_exceed_debits"}


class _AccountGroup(CliGroup):
    """Imports `load` and `close` only when they are needed, because their modules take long to load."""

    _MODULES: ClassVar[Mapping[str, str]] = {"load": "pay", "close": "transaction"}

    def list_commands(self, ctx: click.Context) -> list[str]:
        return sorted([*self.commands, *self._MODULES])

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        if cmd_name not in self._MODULES:
            return super().get_command(ctx, cmd_name)
        command: click.Command = getattr(import_module(f"raftpay_cli.payments.{self._MODULES[cmd_name]}"), cmd_name)
        return command


@click.group(cls=_AccountGroup)
def account() -> None:
    """Open, show, freeze or close accounts, or change their overdraft limit or metadata."""


@account.command()
@click.argument("account_id", metavar="ID")
@click.argument("currency", callback=normalize_currency_argument)
@click.option("--code", type=click.IntRange(0, 65535), default=0, help="Your own category, 0 to 65535.")
@click.option("--reference", default="", help="Free text, up to 140 characters.")
@metadata_option()
@click.option("--no-overdraft", is_flag=True, help="Debits must not exceed credits: the account cannot go below zero.")
@click.option("--overdraft-limit", metavar="AMOUNT", help="Like --no-overdraft, but down to this far below zero.")
@click.option("--no-surplus", is_flag=True, help="Credits must not exceed debits: the account cannot go above zero.")
@click.option("--minor", is_flag=True, help=MINOR_HELP)
@click.option(
    "--own-currency", is_flag=True, help="CURRENCY is your own unit, not an ISO 4217 code, counted in whole numbers."
)
@pass_settings
def create(
    settings: CliSettings, /, account_id: str, currency: str, minor: bool, own_currency: bool, **given: Any
) -> int:
    """Open the account ID in CURRENCY. Repeating it is harmless: the answer is then "exists".

    \b
    raftpay account create bank EUR
    raftpay account create alice EUR --no-overdraft
    raftpay account create bob EUR --overdraft-limit 500.00
    raftpay account create bob:points POINTS --own-currency
    """
    flags = [flag for option, flag in _FLAGS.items() if given[option]]
    with open_client(settings, follows_switch=True) as client:
        # ISO 4217 fixes the decimals of its currencies. Those of any other unit may be recorded in the ledger.
        recorded_units = {} if currency in FIXED else client.units()
        if own_currency:
            # --own-currency means no decimals, which must not contradict the ledger's record.
            check_agree({currency: 0}, recorded_units)
        elif currency not in recorded_units:
            money.check_listed(currency, otherwise=_OWN_UNIT_ADVICE)
        if given["overdraft_limit"] is not None:
            given["overdraft_limit"] = parse_account_amount(
                account_id, currency, given["overdraft_limit"], is_minor=minor
            )
        item = account_of({**given, "id": account_id, "currency": currency, "flags": flags})
        outcome = client.create_accounts([item])[0]
        if outcome.is_ok:
            settings.mark_done(f"The account {account_id} is open.")
    text = Text.assemble(styled_word(outcome.result.wire_name), f"  {account_id} ({currency})")
    value = result_json(account_id, outcome.result, outcome.timestamp)
    if outcome.is_ok or settings.is_json:
        emit(value, is_json=settings.is_json, table=lambda: [text])
    return ExitCode.OK if outcome.is_ok else report_refusal(account_id, outcome.result)


@account.command("show")
@click.argument("account_id", metavar="ID")
@pass_settings
def show_account(settings: CliSettings, account_id: str) -> int:
    """Show the account ID: status, limits, balances."""
    with open_client(settings, follows_switch=True) as client:
        record = client.lookup_accounts([account_id])[0]
    if record is None:
        return report_not_found("account", account_id, settings)
    emit(record_json(record), is_json=settings.is_json, table=lambda: [key_value_table(_detail_rows(record))])
    return ExitCode.OK


@account.command("list")
@click.option("--prefix", default="", metavar="TEXT", help="Only ids that start with this.")
@click.option("--currency", callback=normalize_currency_argument, help="Only accounts in this currency.")
@click.option("--status", type=click.Choice(["open", "frozen", "closed"]), help="Only accounts with this status.")
@click.option("--reference", metavar="TEXT", help="Only accounts with exactly this reference.")
@metadata_option(SEARCH_HELP)
@click.option("--limit", type=click.IntRange(1), default=LIST_LIMIT, show_default=True, help="Show at most this many.")
@pass_settings
def list_accounts(settings: CliSettings, /, metadata: dict[str, str], limit: int, **filters: Any) -> int:
    """List accounts in order of creation. The audit log's own accounts appear only with --json or --prefix."""
    shows_all = settings.is_json or filters["prefix"]
    with open_client(settings, follows_switch=True) as client:

        def iter_shown_accounts(query: AccountsQuery) -> Iterator[AccountRecord]:
            accounts = client.iter_accounts(query)
            if shows_all:
                return accounts
            return (account for account in accounts if not account.id.startswith(SYSTEM_PREFIX))

        records, has_more = fetch_up_to(iter_shown_accounts, AccountsQuery(metadata=metadata or None, **filters), limit)
    value = {"accounts": [record_json(record) for record in records], "has_more": has_more}
    emit(value, is_json=settings.is_json, table=lambda: [_accounts_table(records)])
    if has_more:
        say(f"There are more than {limit}: narrow it down with --prefix, --currency, --status, or raise --limit.")
    return ExitCode.OK


@account.command()
@click.argument("account_id", metavar="ID")
@click.option(
    "--only", type=click.Choice(["debits", "credits"]), help="Stop only this direction. Open holds can still be posted."
)
@click.option("--reason", default="", help="Why, for the account, the audit log and the event. Up to 140 characters.")
@id_option("freeze", is_required=False)
@pass_settings
def freeze(settings: CliSettings, account_id: str, only: FreezeOnly | None, reason: str, given_id: str | None) -> int:
    """Freeze the account ID: no money moves in or out, but pending transfers can still be voided or expire.

    This only adds to an earlier freeze of the account. To allow a direction again, use `unfreeze`.
    """
    done = f"frozen for {only}" if only else "frozen"
    return _operate(settings, OperatorAction.FREEZE, account_id, done=done, only=only or "", reason=reason, id=given_id)


@account.command()
@click.argument("account_id", metavar="ID")
@click.option("--only", type=click.Choice(["debits", "credits"]), help="Allow only this direction again.")
@id_option("unfreeze", is_required=False)
@pass_settings
def unfreeze(settings: CliSettings, account_id: str, only: FreezeOnly | None, given_id: str | None) -> int:
    """Allow transfers on the account ID again. This ends every freeze of the account, whoever placed it."""
    done = f"no longer frozen for {only}" if only else "no longer frozen"
    return _operate(settings, OperatorAction.UNFREEZE, account_id, done=done, only=only or "", id=given_id)


@account.command()
@click.argument("account_id", metavar="ID")
@click.argument("amount")
@click.option("--minor", is_flag=True, help=MINOR_HELP)
@click.option("--force", is_flag=True, help="Allow a limit below the present overdraft. New debits are then declined.")
@pass_settings
def limit(settings: CliSettings, account_id: str, amount: str, minor: bool, force: bool) -> int:
    """Set how far below zero the account ID may go, such as 500.00."""
    with open_client(settings, follows_switch=True) as client:
        record = client.lookup_accounts([account_id])[0]
    if record is None:
        return report_not_found("account", account_id, settings)
    limit_minor = parse_account_amount(account_id, record.currency, amount, is_minor=minor)
    done = f"allowed to go {format_money(limit_minor, record.currency)} below zero"
    action = OperatorAction.FORCE_OVERDRAFT_LIMIT if force else OperatorAction.SET_OVERDRAFT_LIMIT
    return _operate(settings, action, account_id, overdraft_limit=limit_minor, done=done)


@account.command()
@click.argument("account_id", metavar="ID")
@metadata_option("Set this key to this value. Repeatable.")
@click.option("--remove", "removed", multiple=True, metavar="KEY", help="Remove this key. Repeatable.")
@pass_settings
def update(settings: CliSettings, account_id: str, metadata: dict[str, str], removed: tuple[str, ...]) -> int:
    """Change the metadata of the account ID. Other keys stay as they are."""
    if not metadata and not removed:
        raise click.UsageError("expected --metadata KEY=VALUE or --remove KEY")
    if both := metadata.keys() & set(removed):
        raise click.UsageError(f"set {min(both)}, or remove it?")
    with open_client(settings, follows_switch=True) as client:
        # The value None removes a key.
        outcome = client.update_account(account_id, {**metadata, **dict.fromkeys(removed)})
        return _report_action(settings, outcome, account_id, action="update", done="updated")


def _operate(settings: CliSettings, action: OperatorAction, account_id: str, *, done: str, **details: Any) -> int:
    """Apply an operator's action to an account, and return the exit code. `done` completes "ACCOUNT is …"."""
    with open_client(settings, follows_switch=True) as client:
        outcome = client.operate(action, account_id, **details)
        return _report_action(settings, outcome, account_id, action=action.name.lower(), done=done)


def _report_action(
    settings: CliSettings, outcome: Outcome[OperatorResult], account_id: str, *, action: str, done: str
) -> int:
    """Print an action's outcome, and return the exit code.

    `action` is the action's name in JSON, and `done` completes the sentence "ACCOUNT is …".
    """
    is_retry = outcome.result is OperatorResult.EXISTS
    line = f"{account_id} is unchanged: this {action} took effect earlier" if is_retry else f"{account_id} is {done}"
    if outcome.is_ok:
        settings.mark_done(f"{line}.")
    value = {**result_json(account_id, outcome.result, outcome.timestamp), "action": action}
    if outcome.is_ok or settings.is_json:
        emit(value, is_json=settings.is_json, table=lambda: [line])
    return ExitCode.OK if outcome.is_ok else report_refusal(account_id, outcome.result)


def _detail_rows(record: AccountRecord) -> Iterator[tuple[str, str | Text]]:
    """Yield the (label, text) rows of `account show`."""

    def amount(minor: int) -> str:
        return format_money(minor, record.currency)

    yield "account", record.id
    yield "status", styled_word(record.status)
    if record.freeze_only:
        yield "frozen for", f"{record.freeze_only} only"
    if record.freeze_reason:
        yield "reason", record.freeze_reason
    yield "balance", Text(amount(record.balance), style="bold")
    yield "posted", f"{amount(record.credits_posted)} credited, {amount(record.debits_posted)} debited"
    yield "pending", f"{amount(record.credits_pending)} to come in, {amount(record.debits_pending)} to go out"
    flags = AccountFlag(record.flags)
    if record.overdraft_limit is not None:
        yield "overdraft", f"up to {amount(record.overdraft_limit)}"
        available = record.available or 0
        may_spend = record.status == "open" or (record.status == "frozen" and record.freeze_only == "credits")
        yield "available", amount(available) if may_spend else f"nothing while it is {record.status}"
    if flags:
        yield "flags", ", ".join(names_of(AccountFlag, flags))
    yield from label_rows(record)
    yield "created", format_time(record.created_at) + (f" by {record.by}" if record.by else "")


def _accounts_table(records: list[AccountRecord]) -> Table:
    # The table shows only these amounts, so that it fits 80 columns. `account show` and --json have the rest.
    numbers = ["balance", "pending in", "pending out", "overdraft"]
    shown = table("account", "currency", "status", *numbers, right=numbers, whole=["currency", "status"])
    for record in records:
        shown.add_row(
            record.id,
            record.currency,
            styled_word(record.status),
            format_amount(record.balance, record.currency),
            format_amount(record.credits_pending, record.currency),
            format_amount(record.debits_pending, record.currency),
            "free" if record.overdraft_limit is None else format_amount(record.overdraft_limit, record.currency),
        )
    return shown
