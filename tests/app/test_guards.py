"""Each guard gives the same verdict through every entrance that has its operation.

An entrance takes a Site, and returns OK or the text of its refusal. A guard sets a situation up, and sends its request.
"""

import asyncio
import itertools
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from datetime import date, timedelta
from pathlib import Path

import pytest

from raftpay import (
    Account,
    AccountFlag,
    AsyncClient,
    Client,
    OperatorAction,
    RaftpayError,
    Role,
    Transaction,
    Transfer,
)
from raftpay.gateway.gateway import GatewayOptions
from raftpay.recovery.backup.repository import BackupRepository
from raftpay.recovery.backup.stores.store import FolderStore
from raftpay.testing import InMemoryClient
from raftpay_cli.exits import ExitCode
from tests.app.entrances import json_file
from tests.cli.payments.commands import raftpay
from tests.gateway.conftest import secure_cluster
from tests.gateway.web import Http, in_thread
from tests.harness.tables import table
from tests.harness.waiting import until
from tests.recovery.backup.states import saved_states
from tests.server.cluster import STEADY, backup_to
from tests.server.restores import restored, running

cluster = secure_cluster

OK = "ok"
JANUARY, FEBRUARY, MARCH = date(2025, 1, 31), date(2025, 2, 28), date(2025, 3, 31)
_numbers = itertools.count()


@dataclass
class Site:
    """One ledger. `admin` sets situations up, and the other fields are how the caller under test reaches it."""

    admin: Client
    client: Client
    addresses: list[str] | None = None
    certificate: Path | None = None
    web: Http | None = None

    def run(self, *words):
        identity = ["--certificate", self.certificate] if self.certificate else []
        done = raftpay(*map(str, [*(f"--address={address}" for address in self.addresses), *identity, *words]))
        if done.exit_code in (ExitCode.OK, ExitCode.DONE_BEFORE):
            return OK
        assert done.exit_code == ExitCode.REFUSED, done.output
        return " ".join(done.output.split())

    def accounts(self, currency="EUR"):
        ids = [f"account-{next(_numbers)}" for _ in range(2)]
        assert self.admin.create_accounts([Account(id_, currency) for id_ in ids])
        return ids

    def token_file(self, role, **limits):
        name = f"caller-{next(_numbers)}"
        path = self.certificate.with_name(f"{name}.token")
        path.write_text(self.admin.add_access(name, role, **limits))
        return path


@pytest.fixture(scope="module")
def secure_site(cluster):
    certificate = cluster.config.certificate
    options = GatewayOptions(cluster.addresses, certificate.with_name("nodes-ca.crt"))
    with Client(cluster.addresses, certificate=certificate, deadline_s=60) as admin, in_thread(options) as web:
        site = Site(admin, admin, cluster.addresses, certificate)
        site.web = replace(web, token=site.token_file(Role.PAYER).read_text())
        yield site


@pytest.fixture
def site(entrance, secure_site):
    with ExitStack() as stack:
        if entrance in (send_in_memory, set_unit_in_memory):
            client = stack.enter_context(InMemoryClient())
            yield Site(client, client)
        else:
            yield secure_site


def verdict_of(call, *arguments, **options):
    try:
        outcome = call(*arguments, **options)
        if hasattr(outcome, "raise_for_refusal"):
            outcome.raise_for_refusal()
    except RaftpayError as error:
        return str(error)
    return OK


def verdict_over_http(reply):
    return OK if reply.status < 300 and not reply.json.get("refused") else reply.data.decode()


def check(verdict, expected):
    assert verdict == OK if expected == OK else expected in verdict, verdict


# ---- The entrances of a transfer or a hold.


def fields_of(transfer):
    fields = {"debit_account": transfer.debit_account, "credit_account": transfer.credit_account}
    return fields | {"amount": str(transfer.amount)}


def flags_of(transfer):
    return ["pending"] if transfer.flags else []


def send_in_python(site, transfer):
    return verdict_of(site.client.create_transfer, transfer)


def send_in_memory(site, transfer):
    return send_in_python(site, transfer)


def send_in_async_python(site, transfer):
    async def send():
        async with AsyncClient(site.addresses, certificate=site.certificate) as client:
            return await client.create_transfers([transfer])

    return verdict_of(asyncio.run, send())


def send_by_command(site, transfer):
    words = [transfer.debit_account, transfer.credit_account, "0.05", "EUR", "--id", transfer.id]
    return site.run("transfer", *words, *(f"--{flag}" for flag in flags_of(transfer)))


def send_by_json_lines(site, transfer):
    line = fields_of(transfer) | {"id": transfer.id, "amount": transfer.amount, "flags": flags_of(transfer)}
    return site.run("transaction", "load", json_file([line]))


def send_by_payment_file(site, transfer):
    path = Path(f"{next(_numbers)}.csv")
    cells = [transfer.id, transfer.debit_account, transfer.credit_account, "0.05", "EUR", "true"]
    path.write_text(f"id,debit_account,credit_account,amount,currency,pending\n{','.join(cells)}\n")
    return site.run("pay", path, "--decimal", ".")


def send_by_route(site, transfer):
    path = f"/v1/{'holds' if transfer.flags else 'transfers'}/{transfer.id}"
    return verdict_over_http(site.web("PUT", path, fields_of(transfer)))


def send_by_batch(site, transfer):
    item = fields_of(transfer) | {"id": transfer.id, "flags": flags_of(transfer)}
    return verdict_over_http(site.web("POST", "/v1/batches", {"transfers": [item]}))


def send_as_transaction(site, transfer):
    return verdict_of(site.client.create_transaction, Transaction(f"all-of-{transfer.id}", [transfer]))


def send_as_transaction_by_route(site, transfer):
    leg = fields_of(transfer) | {"id": transfer.id, "flags": flags_of(transfer)}
    return verdict_over_http(site.web("PUT", f"/v1/transactions/all-of-{transfer.id}", {"legs": [leg]}))


# These work with a limited token.
SENDERS = [
    send_in_python,
    send_in_async_python,
    send_by_command,
    send_by_json_lines,
    send_by_route,
    send_by_batch,
    send_as_transaction,
    send_as_transaction_by_route,
]


@pytest.mark.parametrize("entrance", [*SENDERS, send_in_memory, send_by_payment_file])
@table(
    "ending, expected",
    {
        "open": (None, OK),
        "captured": (Transfer.capture, OK),
        "voided": (Transfer.void, "pending_transfer_already_voided"),
    },
)
def test_a_retried_hold_succeeds_unless_it_has_ended_without_paying(site, entrance, ending, expected):
    hold = Transfer.hold(f"hold-{next(_numbers)}", *site.accounts(), 5, timeout_s=0)
    assert entrance(site, hold) == OK
    if ending is not None:
        assert site.admin.create_transfer(ending(f"end-of-{hold.id}", hold.id))

    check(entrance(site, hold), expected)


@pytest.mark.parametrize("entrance", SENDERS)
@table(
    "flags, expected",
    {"missing": (None, "debit_account_not_found"), "limited": (AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS, OK)},
)
def test_a_limited_token_gets_a_result_for_a_missing_account(site, entrance, flags, expected):
    bank, payee = site.accounts()
    till = f"shop:{next(_numbers)}"
    if flags is not None:
        assert site.admin.create_account(Account(till, "EUR", flags=flags))
        assert site.admin.create_transfer(Transfer(f"funds-{till}", bank, till, 5))
    token = site.token_file(Role.PAYER, accounts="shop:")

    with Client(site.addresses, certificate=token) as shop:
        limited = replace(site, client=shop, certificate=token, web=replace(site.web, token=token.read_text()))
        check(entrance(limited, Transfer(f"from-{till}", till, payee, 5)), expected)


# ---- Units.


def set_unit_in_python(site, code, decimals, in_use):
    return verdict_of(site.client.set_unit, code, decimals, in_use=in_use)


def set_unit_in_memory(site, *arguments):
    return set_unit_in_python(site, *arguments)


def set_unit_by_command(site, code, decimals, in_use):
    return site.run("unit", "set", code, decimals, *["--in-use"] * in_use)


def unused(site, code):
    """The unit has no accounts."""


def with_accounts(site, code):
    site.accounts(code)


def recorded_and_used(site, code):
    site.admin.set_unit(code, 2)
    site.accounts(code)


def paid_around_a_closing(*, is_in_period):
    def prepare(site, code):
        day = (site.admin.period().closed_through or JANUARY) + timedelta(1)
        value_date = day if is_in_period else day + timedelta(1)
        assert site.admin.create_transfer(Transfer(f"in-{code}", *site.accounts(code), 1500, value_date=value_date))
        site.admin.close_period(day, confirm=day, mid_month=True)

    return prepare


@pytest.mark.parametrize("entrance", [set_unit_in_python, set_unit_in_memory, set_unit_by_command])
@table(
    "prepare, decimals, in_use, expected",
    {
        "new": (unused, 2, False, OK),
        "again at each start": (recorded_and_used, 2, False, OK),
        "whole numbers, as before": (with_accounts, 0, False, OK),
        "in use": (with_accounts, 2, False, "already has accounts"),
        "in use, and confirmed": (with_accounts, 2, True, OK),
        "used only after the closed period": (paid_around_a_closing(is_in_period=False), 2, True, OK),
        "used in the closed period": (paid_around_a_closing(is_in_period=True), 2, True, "whose figures never change"),
    },
)
def test_decimals_change_no_amount_unless_confirmed_and_none_of_a_closed_period(
    site, entrance, prepare, decimals, in_use, expected
):
    code = f"UNIT{next(_numbers)}"
    prepare(site, code)

    check(entrance(site, code, decimals, in_use), expected)
    assert site.admin.units().get(code) == (decimals if expected == OK else None)


# ---- Periods.


def close_in_python(site, day):
    return verdict_of(site.client.close_period, day, confirm=day)


def close_by_command(site, day):
    return site.run("period", "close", day, "--confirm", day)


def close_by_route(site, day):
    return verdict_over_http(site.web("POST", "/v1/period/close", {"through": str(day), "confirm": str(day)}))


@contextmanager
def site_without_tls(addresses):
    with Client(addresses) as client, in_thread(GatewayOptions(addresses)) as web:
        yield Site(client, client, addresses, web=web)


async def test_no_new_day_is_closed_until_a_loss_is_closed(run_cluster, target, tmp_path, monkeypatch):
    monkeypatch.delenv("RAFTPAY_CONFIG")
    entrances = close_in_python, close_by_command, close_by_route
    async with run_cluster(f"{STEADY}{backup_to(target)}") as old:
        leader = await old.leader()
        async with AsyncClient(old.config.client_addresses) as client:
            await client.close_period(JANUARY, confirm=JANUARY)
        backups = BackupRepository(FolderStore(target))
        await until(lambda: saved_states(backups) and backups.history("test").end >= leader.raft.applied_index)

    def close_periods(addresses):
        with Client(addresses) as client:
            client.open_books()
        with Client(addresses) as client:
            client.admit_writes()
        with site_without_tls(addresses) as site:
            (loss,) = site.admin.losses()
            for entrance in entrances:
                check(entrance(site, FEBRUARY), f"raftpay reconcile --waive {loss.bootstrap_id:x}")
                check(entrance(site, JANUARY), OK)
            assert site.admin.period().closed_through == JANUARY

            site.admin.waive_loss(loss.bootstrap_id, "nothing is missing")
            for entrance, day in zip(entrances, (FEBRUARY, MARCH, MARCH + timedelta(30)), strict=True):
                check(entrance(site, day), OK)

    async with running(restored(target, tmp_path / "new")) as new:
        await new.leader()
        await asyncio.to_thread(close_periods, list(new.config.client_addresses))


# ---- Access, and enums as text.


def grant_in_python(site, name, role, **options):
    return verdict_of(site.client.add_access, name, Role(role), **options)


def grant_with_text(site, name, role, **options):
    return verdict_of(site.client.add_access, name, role, **options)


def grant_by_command(site, name, role, *, accounts=None, without=(), extra=()):
    words = [*(f"--without={right}" for right in without), *(f"--with={right}" for right in extra)]
    return site.run("access", "add", name, "--role", role, *words, *[f"--accounts={accounts}"] * (accounts is not None))


@pytest.mark.parametrize("entrance", [grant_in_python, grant_with_text, grant_by_command])
@table(
    "options, withheld",
    {
        "for all accounts": ({}, set()),
        "limited": ({"accounts": "shop:"}, {"backdate", "metadata"}),
        "limited, with a right": ({"accounts": "shop:", "extra": ["backdate"]}, {"metadata"}),
    },
)
def test_a_payer_gets_the_same_rights(site, entrance, options, withheld):
    name = f"caller-{next(_numbers)}"

    assert entrance(site, name, "payer", **options) == OK
    assert [set(entry.without) for entry in site.admin.list_access() if entry.name == name] == [withheld]


@pytest.mark.parametrize("entrance", [grant_in_python, grant_with_text, grant_by_command])
@table(
    "role, options, expected",
    {
        "an empty prefix": ("payer", {"accounts": ""}, "Is a variable not set?"),
        "force for some accounts": ("payer", {"accounts": "shop:", "extra": ["force"]}, "only a payer for all"),
        "relay for a payer": ("payer", {"extra": ["relay"]}, "only a reader"),
        "metadata for all accounts": ("payer", {"extra": ["metadata"]}, "only to a payer with"),
        "no capture for all accounts": ("payer", {"without": ["capture"]}, "limited to some accounts"),
        "no backdating for a reader": ("reader", {"without": ["backdate"]}, "only a payer has"),
    },
)
def test_rights_that_do_not_go_together_are_refused(site, entrance, role, options, expected):
    check(entrance(site, f"caller-{next(_numbers)}", role, **options), expected)


def revoke_in_python(site, name):
    return verdict_of(site.client.remove_access, name)


def revoke_by_command(site, name):
    return site.run("access", "remove", name)


@pytest.mark.parametrize("entrance", [revoke_in_python, revoke_by_command])
def test_the_name_of_a_certificates_file_is_not_revoked_in_place_of_its_owner(site, entrance):
    check(entrance(site, site.certificate.stem), "nothing was revoked")
    assert site.certificate.stem not in [entry.name for entry in site.admin.list_access()]


@pytest.mark.parametrize("action", [OperatorAction.FREEZE, "freeze", "FREEZE"])
def test_an_action_may_be_given_by_its_name(raftpay_memory, action):
    assert raftpay_memory.create_account(Account("a", "EUR"))

    assert raftpay_memory.operate(action, "a")
    assert raftpay_memory.lookup_accounts(["a"])[0].status == "frozen"
    check(verdict_of(raftpay_memory.operate, "thaw", "a"), "expected one of freeze, unfreeze")
