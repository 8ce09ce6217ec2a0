from django.conf import settings
from django.core.management import BaseCommand
from django.utils import timezone

from raftpay import to_nanoseconds
from shop import money
from shop.models import Shipment


class Command(BaseCommand):
    help = "Release the shipments whose time in escrow has passed."

    def handle(self, **options):
        paid_by = to_nanoseconds(timezone.now() - settings.ESCROW_PERIOD)
        due = Shipment.objects.filter(release=None, order__entry__state="done", order__entry__ledger_time__lte=paid_by)
        for shipment_id in due.values_list("id", flat=True):
            money.release(shipment_id)
