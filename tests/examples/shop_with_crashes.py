"""Runs the example shop while its worker is killed again and again. test_shop.py starts this and checks the result.

It prints "busy" in the middle, and at the end the orders and the number of crashes as JSON.
"""

import itertools
import json
import os
import random
import signal

import django
from django.core.management import call_command
from django.db import connection

django.setup()
from store.models import Order, outbox, place_order, top_up  # noqa: E402 - models need the set-up

from raftpay.outbox.django.models import Entry  # noqa: E402

rng = random.Random(1)


def run_worker_until_statement(number):
    """Kill the worker at this database statement, which may be between the ledger's answer and its own commit."""
    connection.close()
    if (child := os.fork()) == 0:
        counter = itertools.count(1)

        def crash(execute, *arguments):
            if next(counter) == number:
                os.kill(os.getpid(), signal.SIGKILL)
            return execute(*arguments)

        try:
            with connection.execute_wrapper(crash):
                call_command("raftpay_outbox", "run")
        finally:
            os._exit(1)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == -signal.SIGKILL


def drain():
    crashes = 0
    while outbox.health().waiting:
        # This ends the lease of the worker that was killed.
        Entry.objects.filter(due_at__isnull=False).update(due_at=0)
        run_worker_until_statement(rng.randint(10, 40))
        crashes += 1
    return crashes


call_command("migrate", run_syncdb=True, verbosity=0)
customers = [top_up(name, name, 10_000) for name in ("ann", "ben")]
orders = [place_order(f"o{number}", customers[number % 2], rng.randint(10, 2500)) for number in range(24)]
crashes = drain()
for order in orders[2:]:
    rng.choice([order.ship, order.ship, order.ship, order.cancel])()
print("busy", flush=True)
crashes += drain()
for order in orders[::3]:
    order.refund(1)
crashes += drain()
results = list(Entry.objects.values_list("result", flat=True))
print(json.dumps({"crashes": crashes, "results": results, "orders": list(Order.objects.values())}))
