"""An office that pays ISO 20022 messages from its own accounts in the shared cluster."""

import asyncio

import pytest

from raftpay import AsyncClient, Client
from raftpay.model import Account, AccountFlag
from raftpay.payment_files.iso20022 import pay_message
from raftpay_cli.root import run
from tests.payment_files.iso20022.messages import Payment


class Office:
    """Accounts of its own in the shared cluster: firm, ann, and poor, which has nothing."""

    def __init__(self, addresses, folder, capsys):
        self.addresses, self.folder, self.capsys = addresses, folder, capsys
        self.firm, self.ann, self.poor = (f"{name}-{folder.name[-24:]}" for name in ("firm", "ann", "poor"))
        self.said = ""

    def payment(self, end_to_end_id, **fields):
        return Payment(end_to_end_id, **{"debtor": self.firm, "creditor": self.ann, **fields})

    def run(self, *words):
        code = run([*(word for address in self.addresses for word in ("--address", address)), *words])
        self.out, errors = self.capsys.readouterr()
        self.said = " ".join((self.out + errors).split())
        return code

    def pay(self, data, *words):
        (self.folder / "order.xml").write_bytes(data)
        return self.run("pay", str(self.folder / "order.xml"), *words)

    def answer(self, kind="pain"):
        return (self.folder / f"order.{kind}.002.xml").read_bytes()

    def post(self, *messages):
        """All at once, each as through a gateway of its own."""

        async def one(data):
            async with AsyncClient(self.addresses) as client:
                return await pay_message(data, client)

        async def everything():
            return await asyncio.gather(*map(one, messages))

        return asyncio.run(everything())

    def create(self, *transfers):
        with Client(self.addresses) as client:
            assert client.create_transfers(transfers).are_ok

    def received(self):
        with Client(self.addresses) as client:
            return client.lookup_accounts([self.ann])[0].balance


@pytest.fixture
def office(cluster, tmp_path_factory, capsys):
    made = Office(cluster.addresses, tmp_path_factory.mktemp("o"), capsys)
    limited = Account(made.poor, "EUR", 0, AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS)
    with Client(cluster.addresses) as client:
        client.create_accounts([Account(made.firm, "EUR"), Account(made.ann, "EUR"), limited])
    return made
