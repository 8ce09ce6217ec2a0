"""The example shop for `gunicorn --preload`. Each worker also sends the outbox, so that all of them use the ledger."""

import os

from django.core.management import call_command
from django.core.wsgi import get_wsgi_application
from django.db import connection, transaction

from raftpay import Account

shop = get_wsgi_application()

from store.models import outbox  # noqa: E402  Django must be set up first

from raftpay.outbox.django.models import Entry  # noqa: E402

connection.settings_dict["OPTIONS"]["timeout"] = 60
call_command("migrate", run_syncdb=True, verbosity=0)
# The workers inherit an outbox whose clients are connected.
with transaction.atomic():
    entry = outbox.add("default", Account("shop:bank", "EUR"))
assert outbox.wait(entry, 60).state == "done"
connection.close()


def application(environ, start_response):
    response = shop(environ, lambda status, headers: start_response(status, [*headers, ("Worker", str(os.getpid()))]))
    for key in list(Entry.objects.filter(state="waiting").values_list("key", flat=True)):
        outbox.flush(key, 60)
    return response
