from datetime import date

from django.core.management import BaseCommand
from django.utils import timezone

from shop import money


class Command(BaseCommand):
    help = "Set aside each seller's balance for a payout, once a day."

    def add_arguments(self, parser):
        parser.add_argument("--day", type=date.fromisoformat, help="The default is today.")

    def handle(self, day, **options):
        money.start_payouts(day or timezone.localdate())
