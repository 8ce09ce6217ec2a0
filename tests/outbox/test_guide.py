"""Follows docs/develop/outbox.md to the letter, from an empty folder, on real nodes."""

import json
import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from raftpay import Account, Transaction, Transfer
from raftpay.local.ports import free_ports
from raftpay.testing import InMemoryClient
from tests.docs.manual import block

pytestmark = pytest.mark.medium
ADD_WRONG = """
async def add_wrong():
    async with sessions.begin() as db:
        entry = await outbox.add(db, Transfer("wrong", "nobody", "sales", 1))
    await outbox.wait(entry, 60)
    await outbox.close()
    await sessions.kw["bind"].dispose()
"""
BOOKING = """

class Booking(models.Model):
    id = models.TextField(primary_key=True)
    state = models.TextField()
"""
DJANGO_STORY = """
import json
from django.db import transaction
from django.db.models import Sum
from django.test import RequestFactory
from raftpay import Account, Transfer
from shop.models import Booking, Order
from shop.views import outbox, place_order

replies = [place_order(RequestFactory().put("/"), "django-1", cents) for cents in (1999, 1999, 1)]
assert [reply.status_code for reply in replies] == [200, 200, 409]
print(replies[1].content.decode())
{sums}
{handler}
{events}
db = "default"
with transaction.atomic():
{needs}
    Booking.objects.create(id="room")
    outbox.add(db, Transfer.hold("room", "customers", "sales", 1, timeout_s=1), then=confirm)
while Booking.objects.get(id="room").state != "expired":
    outbox.work()
print(json.dumps(outbox.wait(bonus).state))
"""


@pytest.fixture
def folder(outside_programs, tmp_path_factory):
    """A folder in which the guide's cluster runs."""
    path = tmp_path_factory.mktemp("guide")
    try:
        shell(block("outbox-cluster"), path)
        yield path
    finally:
        shell("raftpay down", path)


def shell(script, folder):
    """Run a script, and then end what it has left running in its own process group."""
    environment = os.environ | {"PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"}
    environment = {name: value for name, value in environment.items() if not name.lower().endswith("_proxy")}
    with (
        (folder / "printed").open("w+") as printed,
        subprocess.Popen(
            ["bash", "-e", "-c", script], cwd=folder, env=environment, stdout=printed, stderr=printed, process_group=0
        ) as process,
    ):
        try:
            process.wait(200)
        finally:
            if "&" in script or process.poll() is None:
                os.killpg(process.pid, signal.SIGKILL)
        printed.seek(0)
        text = printed.read()
    assert process.returncode == 0, text
    return text


@pytest.mark.fast
def test_the_readme_shows_the_lines_of_the_guide():
    assert block("readme-outbox") == block("outbox-fastapi")


@pytest.mark.fast
def test_after_a_partial_refund_the_guide_refunds_the_rest_leg_by_leg():
    guide = (Path(__file__).parents[2] / "docs/develop/outbox.md").read_text()
    rows = re.findall(r"^\| .* \| `(.*order-2.*)` \|$", guide, re.MULTILINE)
    order, whole, part, rest = (eval(row, {"Transaction": Transaction, "Transfer": Transfer}) for row in rows)
    with InMemoryClient() as client:
        client.create_accounts([Account(name, "EUR") for name in ("ann", "sales", "fees")])

        assert client.create_transaction(order)
        assert client.create_transfer(part)
        assert client.create_transaction(whole).result.wire_name == "exceeds_reversible_amount"
        assert client.create_transaction(rest)
        assert [account.balance for account in client.lookup_accounts(["ann", "sales", "fees"])] == [0, 0, 0]


def test_a_fastapi_project_pays(folder):
    (folder / "db.py").write_text(block("outbox-fastapi-db"))
    (port,) = free_ports(1)
    start = block("outbox-fastapi-run", ("main:app", f"main:app --port {port}"), ("8000", str(port)))
    again = start.splitlines()[-1] + "\n"
    review = "python -c 'import asyncio, main; asyncio.run(main.add_wrong())'\n" + block("outbox-review", ("17", "2"))
    (folder / "main.py").write_text(block("outbox-fastapi") + ADD_WRONG)

    printed = shell(start + again + review + block("outbox-health") + "raftpay history sales\n", folder)

    assert printed.count('"state":"done"') == 2
    assert "39.98" not in printed
    assert "2\twrong\tdebit_account_not_found" in printed
    assert "Waiting entries: 0." in printed
    assert "Traceback" not in printed


def test_a_django_project_pays_and_hears_of_an_expiry(folder):
    shell("raftpay account create promotions EUR", folder)
    shell("django-admin startproject project .\npython manage.py startapp shop", folder)
    with (folder / "project/settings.py").open("a") as settings:
        settings.write('INSTALLED_APPS += ["shop"]\n' + block("outbox-django-settings"))
    (folder / "shop/models.py").write_text(block("outbox-django-models") + BOOKING)
    (folder / "shop/views.py").write_text(block("outbox-django"))
    needs = "".join(f"    {line}\n" for line in block("outbox-needs").splitlines())
    blocks = {"sums": block("outbox-sums"), "handler": block("outbox-handler"), "events": block("outbox-events")}
    (folder / "story.py").write_text(DJANGO_STORY.format(**blocks, needs=needs))

    shell("python manage.py makemigrations\npython manage.py migrate", folder)
    printed = shell("python manage.py shell --no-imports --command 'import story'", folder)

    order, bonus = map(json.loads, printed.splitlines())
    assert (order["state"], bonus) == ("done", "done")
    assert shell("python manage.py raftpay_outbox health", folder) == "Waiting entries: 0.\n"


@pytest.mark.long
@pytest.mark.parametrize("source", ["disk", "backup"])
def test_a_rehearsed_recovery_loses_a_payment_and_the_worker_brings_it_back(outside_programs, tmp_path, source):
    (tmp_path / "db.py").write_text(block("outbox-fastapi-db"))
    (tmp_path / "main.py").write_text(block("outbox-fastapi"))
    (port,) = free_ports(1)
    start = block("outbox-fastapi-run", ("main:app", f"main:app --port {port}"), ("8000", str(port)))
    lose = block("outbox-lose-payment", ("8000", str(port)))
    if source == "backup":
        lose = block("outbox-backup") + lose.replace("raftpay local kill n3\n", "")
    recover = block("outbox-recover") if source == "disk" else block("outbox-restore")
    recover = recover.replace("raftpay history sales", "raftpay history sales >recovered")
    wait = "until raftpay history sales | grep -F 24.99; do sleep 1; done\n"

    try:
        shell(block("outbox-cluster"), tmp_path)
        printed = shell(start + "raftpay node ready --name n3\n" + lose + recover + wait, tmp_path)
    finally:
        shell("raftpay down", tmp_path)

    recovered = (tmp_path / "recovered").read_text()
    assert printed.count('"state":"done"') == 2
    assert "19.99" in recovered
    assert "24.99" not in recovered
