from django.core.management import BaseCommand
from django.db import transaction

from shop import money
from shop.models import Product, Subscription


class Command(BaseCommand):
    help = "Open the marketplace's own accounts, and make sellers with a product each, and subscribers with 100.00."

    def add_arguments(self, parser):
        parser.add_argument("--sellers", type=int, default=3)
        parser.add_argument("--buyers", type=int, default=3)

    @transaction.atomic
    def handle(self, sellers, buyers, **options):
        money.open_house()
        for number in range(1, sellers + 1):
            seller = money.open_seller(f"s{number}", country=("DE", "FR")[number % 2])
            Product.objects.get_or_create(seller=seller, net=1000 * number, vat_bps=1900)
        for number in range(1, buyers + 1):
            buyer = money.open_buyer(f"b{number}")
            Subscription.objects.get_or_create(buyer=buyer, net=839)
            money.card_event("succeeded", f"seed-{buyer.id}", buyer, 10_000)
