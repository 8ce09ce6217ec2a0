from django.core.management import BaseCommand

from shop import bank, money
from shop.models import Payout


class Command(BaseCommand):
    help = "Send the payouts that are set aside to the bank. After a crash, the next run asks the bank again."

    def handle(self, **options):
        due = Payout.objects.filter(entry__state="done", entry__amount__gt=0, bankevent=None)
        for reference, seller_id, amount in due.values_list("pk", "seller", "entry__amount"):
            bank.pay(reference, seller_id, amount)
            money.bank_says(reference, is_returned=False)
