"""The worker, which sends the outbox to the ledger. This is the rest of the glue. It is safe to kill at any moment."""

import time

from django.core.management import BaseCommand
from store.ledger import send_pending

from raftpay import Client


class Command(BaseCommand):
    def handle(self, **options):
        # The client retries through an outage. It raises only after an hour, or if retrying cannot help.
        client = Client.from_env(deadline_s=3600)
        while True:
            send_pending(client)
            time.sleep(0.2)
