"""`manage.py raftpay_outbox COMMAND`: the commands of commands.py, for the outbox that RAFTPAY_OUTBOX names."""

from argparse import ArgumentParser
from typing import Any

from django.conf import settings
from django.core.management import BaseCommand, CommandError

from raftpay.outbox.commands import add_commands, execute


class ManageOutbox(BaseCommand):
    help = "Run or look after the outbox that the setting RAFTPAY_OUTBOX names."

    def add_arguments(self, parser: ArgumentParser) -> None:
        add_commands(parser)

    def handle(self, **options: Any) -> None:
        if not hasattr(settings, "RAFTPAY_OUTBOX"):
            raise CommandError('name your outbox in the settings, as in RAFTPAY_OUTBOX = "shop.payments.outbox"')
        if exit_code := execute(settings.RAFTPAY_OUTBOX, options, self.stdout.write):
            # Unlike SystemExit, this does not end a program that has run the command with `call_command`.
            raise CommandError(f"{options['command']} has ended with the exit code {exit_code}", returncode=exit_code)


# Django looks for this name.
Command = ManageOutbox
