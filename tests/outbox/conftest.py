"""Gives a test an application through each adapter and driver of setups.py."""

import shutil

import pytest
import sqlalchemy as sa

from raftpay import Account, AccountFlag, Transfer
from raftpay.testing import AsyncInMemoryClient, InMemoryClient
from tests.outbox.application import NotingApplication, create_tables
from tests.outbox.postgres import new_database, running_postgres
from tests.outbox.setups import SETUPS

TABLES = ("raftpay_outbox", "raftpay_state", "raftpay_subscription", "raftpay_balance", "raftpay_position", "handled")


@pytest.fixture(scope="session")
def postgres(outside_programs):
    with running_postgres("fsync = off") as server:
        yield server


@pytest.fixture(scope="session")
def templates():
    """A database with its tables for each setup. A test gets a copy of an SQLite file, and empties any other."""
    return {}


@pytest.fixture(params=SETUPS)
def setup(request):
    return request.param


@pytest.fixture
def database(setup, templates, request, tmp_path, tmp_path_factory):
    """The URL of a database with empty tables."""
    adapter, driver = setup
    server = None if driver == "sqlite" else request.getfixturevalue("postgres")
    if setup not in templates:
        url = new_database(server) if server else f"sqlite:///{tmp_path_factory.mktemp('template')}/db"
        create_tables(adapter, url)
        templates[setup] = url
    if server:
        with sa.create_engine(templates[setup], poolclass=sa.NullPool).begin() as connection:
            connection.exec_driver_sql("; ".join(f"DELETE FROM {table}" for table in TABLES))
        return templates[setup]
    return f"sqlite:///{shutil.copy(templates[setup].removeprefix('sqlite:///'), tmp_path)}"


@pytest.fixture
def ledger():
    """Ann has 100, and cannot overdraw."""
    with InMemoryClient() as client:
        ann = Account("ann", "EUR", flags=AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS)
        client.create_accounts([ann, Account("bank", "EUR"), Account("shop", "EUR")]).raise_for_refusal()
        client.create_transfer(Transfer("top-up", "bank", "ann", 100)).raise_for_refusal()
        yield client


@pytest.fixture
def start_app(setup, database, ledger, request):
    """Each call stands for another process of the application."""

    def make_client(is_async):
        return (AsyncInMemoryClient if is_async else InMemoryClient)(ledger.ledger)

    def start(**options):
        app = NotingApplication(setup[0], database, make_client, async_driver=setup[1], **options)
        request.addfinalizer(app.close)
        return app

    return start


@pytest.fixture
def app(start_app):
    return start_app()
