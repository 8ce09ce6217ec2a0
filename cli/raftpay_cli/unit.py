"""`raftpay unit …`: the decimals of units to which ISO 4217 gives none."""

import click

from raftpay import money
from raftpay.errors import ConfigError
from raftpay.money.units import setting_of
from raftpay_cli.amounts import typed_currency
from raftpay_cli.command import CliGroup, pass_settings
from raftpay_cli.exits import ExitCode
from raftpay_cli.ledger import open_client
from raftpay_cli.output import emit, table
from raftpay_cli.repeats import warn
from raftpay_cli.settings import CliSettings


@click.group(cls=CliGroup)
def unit() -> None:
    """Record and list the decimals of your own units, such as a token, points or gold."""


@unit.command("set")
@click.argument("code", callback=typed_currency)
@click.argument("decimals", type=click.IntRange(0, money.EXPONENT_MAX))
@click.option("--in-use", is_flag=True, help="Record them although CODE already has accounts.")
@pass_settings
def set_unit(settings: CliSettings, code: str, decimals: int, in_use: bool) -> int:
    """Record that CODE has DECIMALS decimals. They can never be changed.

    \b
    raftpay unit set USDC 6

    From then on commands and files read and show its amounts with these decimals, also those of closed periods. Needs
    the role controller.
    """
    setting_of(code, decimals)
    smallest = f"{money.format(1, code, exponent=decimals)} {code}"
    with open_client(settings, follows_switch=True) as client:
        changes_reading = decimals and code not in client.units()
        if changes_reading and not in_use and any(line.currency == code for line in client.trial_balance().totals):
            raise ConfigError(
                f"{code} already has accounts. No stored amount changes, so what is shown as 1 {code} today will read "
                f"{smallest}, permanently and in closed periods too. If that is right, add --in-use"
            )
        client.set_unit(code, decimals)
        settings.mark_done(told := f"{code} has {decimals} decimals: its minor unit is {smallest}.")
        if changes_reading and in_use:
            warn(f"what was shown as 1 {code} now reads {smallest}, also in the reports of closed periods.")
    emit({"code": code, "decimals": decimals}, is_json=settings.is_json, table=lambda: [told])
    return ExitCode.OK


@unit.command("list")
@pass_settings
def list_units(settings: CliSettings) -> int:
    """List the units whose decimals are recorded."""
    with open_client(settings, follows_switch=True) as client:
        units = client.units()
    shown = table("unit", "decimals", right=["decimals"])
    for code, decimals in units.items():
        shown.add_row(code, str(decimals))
    value = {"units": [{"code": code, "decimals": decimals} for code, decimals in units.items()]}
    emit(value, is_json=settings.is_json, table=lambda: [shown if units else "No unit has decimals recorded."])
    return ExitCode.OK
