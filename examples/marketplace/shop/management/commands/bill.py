from datetime import date

from django.core.management import BaseCommand
from django.utils import timezone

from shop import money


class Command(BaseCommand):
    help = "Charge each subscriber for a month, once."

    def add_arguments(self, parser):
        parser.add_argument("--day", type=date.fromisoformat, help="Any day of the month. The default is today.")

    def handle(self, day, **options):
        month = (day or timezone.localdate()).replace(day=1)
        while money.bill_some(month):
            pass
