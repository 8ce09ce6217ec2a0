"""The example shop for `gunicorn --preload`. Each worker also sends the outbox, so that all of them use the ledger."""

import os

from django.core.management import call_command
from django.core.wsgi import get_wsgi_application
from django.db import connection

from raftpay import Client

shop = get_wsgi_application()

from store.ledger import send_pending  # noqa: E402  Django must be set up first

connection.settings_dict["OPTIONS"]["timeout"] = 60
call_command("migrate", run_syncdb=True, verbosity=0)
connection.close()
client = Client.from_env(deadline_s=60)
# The workers inherit a client whose connection is lent.
client.lookup_accounts(["shop:bank"])


def application(environ, start_response):
    response = shop(environ, lambda status, headers: start_response(status, [*headers, ("Worker", str(os.getpid()))]))
    send_pending(client)
    return response
