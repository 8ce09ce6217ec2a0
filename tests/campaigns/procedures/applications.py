"""The programs that use a deployment while the operator works on it."""

import json
import shutil
import threading
from concurrent.futures import ThreadPoolExecutor

from raftpay import Client, Transfer, new_id
from raftpay.config import load
from tests.campaigns.procedures.deployment import Site, wait_until
from tests.campaigns.procedures.systemd import DEADLINE_S

PAUSE_S = 0.2


class Shop:
    """Pays without a break through one client, on a machine with its own token and CA. No payment may fail."""

    def __init__(self, site: Site):
        self._site = site
        self._addresses = load(site.folder / "cluster.toml").client_addresses
        self._folder = site.machines.folder / "shop"
        self._folder.mkdir(exist_ok=True)
        self.install("nodes-ca.crt")
        self.install("shop.token")
        self._paid: list[str] = []
        self._is_over = threading.Event()
        self._thread = ThreadPoolExecutor(1)

    def __enter__(self):
        self._paying = self._thread.submit(self._pay)
        self.check_paying()
        return self

    def __exit__(self, *_):
        self._is_over.set()
        self._thread.shutdown()
        self._paying.result()
        self._site.paid += self._paid

    def install(self, name: str):
        """Replace one of the shop's files by that in the operator's folder tls/."""
        shutil.copy(self._site.folder / "tls" / name, self._folder / "new")
        (self._folder / "new").replace(self._folder / name)

    def check_paying(self):
        goal = len(self._paid) + 2
        wait_until(lambda: len(self._paid) >= goal or self._paying.done(), "the shop pays", pause_s=PAUSE_S)
        assert not self._paying.done(), self._paying.exception()

    def _pay(self):
        with Client(self._addresses, certificate=self._folder / "shop.token", deadline_s=DEADLINE_S) as client:
            while not self._is_over.wait(PAUSE_S):
                id_ = new_id()
                assert client.create_transfer(Transfer(id_, "bank", "ann", 1)).is_ok
                self._paid.append(id_)


def request(site: Site, url: str, options: str = "", *, token: str = "shop", ca: str = "tls/gateways-ca.crt"):
    """Call a gateway once, from the operator's folder."""
    authorization = f'-H "Authorization: Bearer $(cat tls/{token}.token)"'
    return site.attempt(f"curl --silent --show-error --fail --cacert {ca} {authorization} {options} {url}")


def pay_through(site: Site, gateway: str, **credentials: str):
    """Pay through the gateway at this URL, and repeat the request until the gateway has started."""
    id_ = new_id()
    body = json.dumps({"debit_account": "bank", "credit_account": "ann", "amount": "1"})
    options = f"-X PUT -H 'Content-Type: application/json' --data '{body}'"
    url = f"{gateway}/v1/transfers/{id_}"
    wait_until(lambda: request(site, url, options, **credentials).exit_code == 0, f"{gateway} takes a payment")
    site.paid.append(id_)


def webhook_options(receiver) -> str:
    return f"--webhook http://127.0.0.1:{receiver.server_port}/ --allow-http"


def wait_for_webhooks(site: Site, receiver):
    wait_until(lambda: set(site.paid) <= set(receiver.ids), "the receiver has every payment")
