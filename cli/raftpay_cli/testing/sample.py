"""The command `raftpay sample`, which writes sample files of accounts and payments with raftpay_lab.sample."""

from pathlib import Path

import click

from raftpay_cli.command import CliCommand, pass_settings
from raftpay_cli.exits import ExitCode
from raftpay_cli.output import emit
from raftpay_cli.settings import CliSettings
from raftpay_lab.sample import SampleOptions, write_sample

_DEFAULT = SampleOptions()


@click.command(cls=CliCommand)
@click.argument("folder", type=click.Path(path_type=Path, file_okay=False), default=Path("sample"))
@click.option("--accounts", type=int, default=_DEFAULT.accounts, show_default=True, help="How many accounts.")
@click.option("--payments", type=int, default=_DEFAULT.payments, show_default=True, help="How many payments.")
@click.option("--seed", type=int, default=_DEFAULT.seed, show_default=True, help="The same seed gives the same files.")
@click.option("--flawed", type=int, default=0, show_default=True, help="How many payments should be refused.")
@click.option("--iso", is_flag=True, help="Write the payments as payments.xml, an ISO 20022 pain.001 message.")
@pass_settings
def sample(settings: CliSettings, folder: Path, accounts: int, payments: int, seed: int, flawed: int, iso: bool) -> int:
    """Create FOLDER/accounts.csv and FOLDER/payments.csv: salaries, rents, card payments and refunds in four
    currencies.

    \b
    raftpay sample town
    raftpay account load town/accounts.csv
    raftpay pay town/payments.csv --workers 2
    """
    written = write_sample(folder, SampleOptions(accounts, payments, seed, flawed, is_iso=iso))
    # From here on the command exits with 0, even if printing fails. In that case this sentence goes to stderr.
    settings.mark_done(f"The files are in {folder}.")
    value = {"accounts": str(written.accounts), "payments": str(written.payments), "seed": seed}
    emit(
        value,
        is_json=settings.is_json,
        table=lambda: [f"{accounts:,} accounts: {written.accounts}", f"{payments:,} payments: {written.payments}"],
    )
    return ExitCode.OK
