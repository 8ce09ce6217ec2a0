"""Starts and kills the processes of the example marketplace for test_marketplace.py, which sends one command a line.

Each process is forked from this one, whose outbox is connected, as under `gunicorn --preload`. They append what they
ask and are told to log.jsonl.
"""

import hmac
import json
import logging
import os
import random
import signal
import sys
import time
import traceback
from contextlib import suppress
from datetime import date, timedelta
from pathlib import Path
from uuid import uuid4

import django
from django.conf import settings
from django.core.management import call_command
from django.db import connection
from django.test import Client
lazy from shop import books, money
lazy from shop.models import Payout

from raftpay import ClientError
from raftpay.outbox import OutboxError

SELLERS, BUYERS = 5, 20
LOG = Path("log.jsonl")


def note(**fields):
    with LOG.open("ab", buffering=0) as log:
        log.write(json.dumps(fields).encode() + b"\n")


def ask(path, **body):
    note(asked=path, body=body)
    text = json.dumps(body).encode()
    headers = {"Signature": hmac.new(settings.WEBHOOK_SECRET, text, "sha256").hexdigest(), "Host": "localhost"}
    reply = Client().generic("POST" if path.startswith("/hooks") else "PUT", path, text, headers=headers)
    note(told=path, body=body, status=reply.status_code, **reply.json())
    return reply.json()


def call():
    def card(kind, payment, buyer, amount):
        ask("/hooks/card", kind=kind, payment=payment, buyer=buyer, amount=amount)

    while True:
        name, buyer = uuid4().hex, f"b{random.randint(1, BUYERS)}"
        if random.random() < 0.2:
            buyer = ask(f"/buyers/{name}")["id"]
        if random.random() < 0.6:
            amount = random.randint(3000, 9000)
            for kind in random.sample(["succeeded", "disputed", "dispute_won"], random.choice([1, 1, 3])):
                card(kind, name, buyer, amount)
        products = random.choices(range(1, SELLERS + 1), k=random.randint(1, 3))
        for _ in range(random.choice([1, 2])):
            order = ask(f"/orders/{name}", buyer=buyer, products=products)
        shipment = random.choice(order["shipments"])
        for step in random.sample(["deliver", "refund", "refund"], 2):
            if step == "deliver":
                ask(f"/shipments/{shipment['id']}/delivered")
            else:
                ask(
                    f"/refunds/{uuid4().hex}", shipment=shipment["id"], amount=random.randint(1, shipment["gross"] // 2)
                )


def run_jobs():
    """A day passes each second, and a month each ten. A process that takes over repeats the jobs of its day."""
    while True:
        day = date(2027, 1, 1) + timedelta(days=int(time.monotonic() - began_s))
        call_command("bill", f"--day={date(2027, 1, 1) + 3 * (day - date(2027, 1, 1))}")
        call_command("release_escrow")
        call_command("start_payouts", f"--day={day}")
        call_command("submit_payouts")
        if payout := Payout.objects.filter(bankevent__isnull=False).order_by("?").first():
            ask("/hooks/bank", returned=payout.pk)
        time.sleep(0.5)


def check():
    while True:
        # It gives no answer without a leader, or while the outbox is paused.
        with suppress(ClientError, OutboxError):
            note(checked=books.check())
        time.sleep(0.5)


ROLES = {"caller": call, "worker": lambda: call_command("raftpay_outbox", "run"), "jobs": run_jobs, "checker": check}


def start(role):
    connection.close()
    if (pid := os.fork()) == 0:
        try:
            ROLES[role]()
        except BaseException:  # noqa: BLE001 - the child must not return into the parent's loop
            traceback.print_exc()
        os._exit(1)
    children.add(pid)
    return pid


def kill(pid):
    """Return whether the process was still running."""
    children.remove(pid)
    os.kill(pid, signal.SIGKILL)
    return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == -signal.SIGKILL


def drain():
    while money.outbox.work() or money.outbox.health().waiting:
        time.sleep(0.05)


def finish():
    """Send again what has got no answer, as customers and providers do, and finish all payments."""
    unanswered = {}
    for line in map(json.loads, LOG.read_text().splitlines()):
        if "asked" in line:
            unanswered[line["asked"], str(line["body"])] = line["body"]
        elif "told" in line:
            unanswered.pop((line["told"], str(line["body"])), None)
    for (path, _), body in unanswered.items():
        ask(path, **body)
    drain()
    call_command("submit_payouts")
    drain()
    return {"wrong": books.check(), "is_healthy": money.outbox.health().is_ok}


django.setup()
logging.getLogger("django.request").setLevel(logging.ERROR)
settings.ESCROW_PERIOD = timedelta(seconds=2)
began_s, children = time.monotonic(), set()
call_command("migrate", verbosity=0)
call_command("seed", sellers=SELLERS, buyers=BUYERS)
drain()
try:
    for command, *arguments in map(json.loads, sys.stdin):
        print(json.dumps({"start": start, "kill": kill, "finish": finish}[command](*arguments)), flush=True)
finally:
    for child in list(children):
        kill(child)
