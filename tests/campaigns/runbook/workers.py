"""Programs that pay without a break, and never send a payment again by themselves."""

import asyncio
import http.client
import itertools
import json
import shutil
import ssl
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from raftpay import AsyncClient, Client, Transfer, new_id
from raftpay.config import load
from tests.campaigns.runbook.deployment import DEADLINE_S, wait_until

PAUSE_S = 0.1


class Workers:
    """Each kind of caller, in a thread. They read their secrets from `folder`, as on a machine of their own."""

    def __init__(self, site):
        self._site = site
        self._addresses = load(Path("cluster.toml")).client_addresses
        self.folder = site.folder / "workers"
        self.folder.mkdir()
        self.install("nodes-ca.crt", "gateways-ca.crt", "app.token", "client-payroll.crt", "client-payroll.key")
        self._is_over = threading.Event()
        programs = self._pay_with_token, self._pay_with_certificate, self._pay_asynchronously, self._pay_over_http
        self._paid = [[] for _ in programs]
        self._threads = ThreadPoolExecutor(len(programs))
        self._running = [
            self._threads.submit(program, self._ids(paid)) for program, paid in zip(programs, self._paid, strict=True)
        ]

    @property
    def paid(self):
        return list(itertools.chain(*self._paid))

    def install(self, *names):
        for name in names:
            shutil.copy(f"tls/{name}", self.folder / "new")
            (self.folder / "new").replace(self.folder / name)

    def write(self, name, text):
        (self.folder / "new").write_text(text)
        (self.folder / "new").replace(self.folder / name)

    def check_paying(self):
        """Wait until each has begun and finished another payment. Raises the error of one that has failed."""
        goals = [len(paid) + 2 for paid in self._paid]

        def have_paid():
            for program in self._running:
                if program.done():
                    program.result()
            return all(len(paid) >= goal for paid, goal in zip(self._paid, goals, strict=True))

        wait_until(have_paid, "every worker has paid")

    def close(self):
        self._is_over.set()
        self._threads.shutdown()
        for program in self._running:
            program.result()

    def _ids(self, paid):
        while not self._is_over.wait(PAUSE_S):
            id_ = new_id()
            yield id_
            paid.append(id_)

    def _options(self, certificate):
        return {"certificate": self.folder / certificate, "deadline_s": DEADLINE_S}

    def _pay_with_token(self, ids):
        with Client(self._addresses, **self._options("app.token")) as client:
            for id_ in ids:
                assert client.create_transfer(Transfer(id_, "bank", "ann", 1))

    def _pay_with_certificate(self, ids):
        """It waits for the backup, so it pays only while some target is current."""
        with Client(self._addresses, **self._options("client-payroll.crt")) as client:
            for id_ in ids:
                assert client.create_transfer(Transfer(id_, "bank", "ann", 1), wait_for_backup=True)

    def _pay_asynchronously(self, ids):
        async def pay():
            async with AsyncClient(self._addresses, **self._options("app.token")) as client:
                for id_ in ids:
                    assert await client.create_transfer(Transfer(id_, "bank", "ann", 1))

        asyncio.run(pay())

    def _pay_over_http(self, ids):
        body = json.dumps({"debit_account": "bank", "credit_account": "ann", "amount": "1"})
        for id_ in ids:
            tls = ssl.create_default_context(cafile=self.folder / "gateways-ca.crt")
            token = (self.folder / "app.token").read_text().strip()
            headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/json"}
            web = http.client.HTTPSConnection("127.0.0.2", self._site.gateway_port, timeout=DEADLINE_S, context=tls)
            try:
                web.request("PUT", f"/v1/transfers/{id_}", body, headers)
                reply = web.getresponse()
                assert reply.status in (200, 201), reply.read()
            finally:
                web.close()
