"""A step of an export loads only its own rows, and the earlier ones on which those depend."""

from tempfile import NamedTemporaryFile

import duckdb
import msgspec
import pytest

from raftpay.analytics.export_tables import ExportLayout, day_files
from raftpay.core.history.columns import segment_of
from raftpay.core.ledger.ledger import Ledger
from raftpay.core.replica.state_machine import LedgerStateMachine
from raftpay.model import Account, AuditEvent, Transaction, Transfer
from raftpay.model.internal_accounts import FILES_ACCOUNT, NO_CURRENCY, RUNS_ACCOUNT, SYSTEM_PREFIX
from raftpay.server.writes import requests
from tests.analytics.ledgers import DAY, DAYS, START, payloads


@pytest.fixture(scope="module")
def stored():
    """The rows of a ledger with audit events, whose last row is the note of an internal transaction."""
    legs = [Transfer("", FILES_ACCOUNT, RUNS_ACCOUNT, 1)] * 2
    accounts = [Account(name, NO_CURRENCY) for name in (FILES_ACCOUNT, RUNS_ACCOUNT)]
    last_requests = [
        requests.check_single_request(AuditEvent("ann", "looked")),
        requests.check_create_accounts(msgspec.msgpack.encode(accounts)),
        requests.check_create_transactions(msgspec.msgpack.encode([Transaction("own", legs)])),
    ]
    machine = LedgerStateMachine(ledger := Ledger())
    for index, payload in enumerate([*payloads(), requests.build_command(START + (DAYS + 1) * DAY, last_requests)], 2):
        machine.apply(index, payload)
    return ledger.open_segment().rows()


def exported(stored, table: str, *, first_row: int, accounts: range) -> list[dict]:
    segment = segment_of(stored)
    rows = range(segment.transfers.last)[first_row:]
    names = stored.account_ids, stored.account_currencies
    files = day_files(segment, *names, rows=rows, accounts=accounts, layout=ExportLayout(3, internal=True))
    return [row for file in files if file.table == table for row in rows_of(file.data)]


def rows_of(parquet: bytes) -> list[dict]:
    with NamedTemporaryFile() as file, duckdb.connect() as database:
        file.write(parquet)
        file.flush()
        rows = database.execute("SELECT to_json(t) FROM read_parquet(?) t", [file.name]).fetchall()
    return [msgspec.json.decode(row) for (row,) in rows]


def test_a_transaction_is_internal_although_its_legs_were_in_an_earlier_step(stored):
    (transaction,) = exported(stored, "transactions", first_row=-1, accounts=range(0))

    assert (transaction["id"], transaction["legs"], transaction["is_internal"]) == ("own", 2, True)


def test_the_audit_accounts_get_the_time_of_an_event_in_an_earlier_step(stored):
    everybody = range(len(stored.account_ids))

    accounts = exported(stored, "accounts", first_row=-1, accounts=everybody)

    assert any(account["id"].startswith(SYSTEM_PREFIX) for account in accounts)
    assert accounts == exported(stored, "accounts", first_row=0, accounts=everybody)
