"""What a process has loaded when it ends, whatever is imported on first use.

An application loads nothing of the nodes' wing. A short command spends most of its time on imports, so the modules of
the commonest ones are counted.
"""

import subprocess
import sys

import pytest

from raftpay import Account, Client, Transfer, new_id

# The most modules of raftpay that each command may load. Before you raise a number, try a lazy import.
MODULES_MAX = {
    "account show {ann}": 118,
    "account create {new} EUR": 119,
    "account list --prefix {ann}": 118,
    "transfer {ann} {ben} 1.00 --id {new}": 127,
    "transfer show {payment}": 126,
    "history {ann}": 121,
    "statement {ann}": 126,
    "balances {ann}": 126,
    "holds {ann}": 121,
    "status": 78,
}
# None of them needs these if its output is a pipe.
SLOW_LIBRARIES = {"rich", "numpy", "duckdb", "pysyncobj", "cryptography", "zoneinfo"}
COMMAND = "import atexit, raftpay_cli; atexit.register(lambda: print(*sys.modules)); raftpay_cli.main()"

PAY = """
from raftpay import Account, Client, Transaction, Transfer, new_id

ann, ben = new_id(), new_id()
with Client(sys.argv[1:], deadline_s=60) as client:
    assert client.create_accounts([Account(ann, "EUR"), Account(ben, "EUR")]).are_ok
    assert client.create_transfer(Transfer(new_id(), ann, ben, 1))
    assert client.create_transaction(Transaction(new_id(), [Transfer("", ann, ben, 1)]))
    assert client.lookup_accounts([ben])[0].credits_posted == 2
"""


def of_nodes_after(program: str, *arguments: str) -> list[str]:
    command = [sys.executable, "-c", f"import sys\n{program}\nprint(*sys.modules)", *arguments]
    loaded = subprocess.check_output(command, text=True).split()
    assert "raftpay.model" in loaded
    return [name for name in loaded if name.startswith(("raftpay.core", "raftpay.recovery", "raftpay.server"))]


def test_a_receiver_of_webhooks_loads_nothing_of_the_core(processes) -> None:
    assert of_nodes_after("import raftpay.webhooks") == []


def test_a_client_that_has_paid_has_loaded_nothing_of_the_core(cluster) -> None:
    assert of_nodes_after(PAY, *cluster.addresses) == []


@pytest.fixture(scope="module")
def ids(cluster) -> dict[str, str]:
    ann, ben, payment = new_id(), new_id(), new_id()
    with Client(cluster.addresses, deadline_s=60) as client:
        assert client.create_accounts([Account(ann, "EUR"), Account(ben, "EUR")]).are_ok
        assert client.create_transfer(Transfer(payment, ann, ben, 1))
    return {"ann": ann, "ben": ben, "payment": payment}


@pytest.mark.parametrize("line", MODULES_MAX)
def test_a_common_command_loads_few_modules(cluster, ids: dict[str, str], line: str, monkeypatch) -> None:
    for variable in ("FORCE_COLOR", "TTY_COMPATIBLE"):
        monkeypatch.delenv(variable, raising=False)
    monkeypatch.setenv("PYTHONIOENCODING", "utf-8")
    words = ["--config", str(cluster.config_path), *line.format(new=new_id(), **ids).split()]

    ended = subprocess.run([sys.executable, "-c", f"import sys; {COMMAND}", *words], capture_output=True, check=False)

    # `status` exits with 1 if it has a finding, as it may on a busy machine.
    assert ended.returncode in ((0, 1) if line == "status" else (0,)), ended.stderr
    loaded = ended.stdout.decode().splitlines()[-1].split()
    assert SLOW_LIBRARIES.intersection(loaded) == set()
    assert 0 < len([name for name in loaded if name.startswith("raftpay")]) <= MODULES_MAX[line]
