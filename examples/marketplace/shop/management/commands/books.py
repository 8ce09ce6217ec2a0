from datetime import date

from django.core.management import BaseCommand, CommandError
from django.utils import timezone

from shop import books


class Command(BaseCommand):
    help = "Print a month's report, and check our rows against the ledger."

    def add_arguments(self, parser):
        parser.add_argument("--day", type=date.fromisoformat, help="Any day of the month. The default is today.")

    def handle(self, day, **options):
        report = books.month_report((day or timezone.localdate()).replace(day=1))
        for line in [("", "opening", "debits", "credits", "closing"), *report]:
            self.stdout.write("{:24}{:>14}{:>14}{:>14}{:>14}".format(*line))
        if wrong := books.check():
            raise CommandError("\n".join(["The books disagree.", *map(": ".join, wrong.items())]))
        self.stdout.write("The books agree.")
