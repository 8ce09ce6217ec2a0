"""Commands print the keys of json_keys.toml with --json. Scripts rely on them, so a key must not go unnoticed."""

import contextlib
import io
import json
import shlex
import shutil
import subprocess
import sys
import tomllib
from collections.abc import Iterator
from pathlib import Path

import pytest

from raftpay_cli.root import run

pytestmark = pytest.mark.long

# These run in order. The words before the bar name a table of json_keys.toml, and a line without any prepares others.
SCRIPT = """
    up | --detach
    found |
    account create | bank EUR
    | account create ann EUR
    account update | ann --metadata tier=gold
    account show | ann
    account list |
    transfer | bank ann 5.00 --id t1 --reference r
    transfer show | t1
    transaction create | --id sale --leg bank ann 1.00
    transaction show | sale
    transaction reverse | sale --id undo
    transaction load | --line '{"account": {"id": "bob", "currency": "EUR"}}'
    account freeze | bob
    unit set | USDC 6
    unit list |
    history | ann
    statement | ann
    balances |
    period show |
    search | --reference r
    audit |
    sample | --accounts 40 --payments 20
    account load | sample/accounts.csv
    pay --check | pay.csv --run r --new --key line
    pay | pay.csv --run r --new --key line
    export | --to history
    check --deep |
    bench | single --seconds 0.1 --accounts 2 --yes --out bench.json
    bench compare | bench.json bench.json
    member list |
    member lead | n2
    member replace | n3 --with n4=127.0.0.2
    maintenance | --end
    backup now | --to TARGET
    backup list | --from TARGET
    backup status | --from TARGET
    backup verify | --from TARGET
    backup expire | --from TARGET --keep 1d
    | transfer bank ann 1.00 --id lost
    local kill | n3
    local list |
    local logs |
    status |
    doctor |
    down |
    recover plan | old/n1
    restore | --from TARGET
    | up --detach
    open | --yes
    reconcile | --old old/n1 --old old/n2
    reconcile --apply | --old old/n1 --old old/n2 --yes
    admit | --yes
    init | --cluster pay --node n1=127.0.0.1 --node n2=127.0.0.2 --node n3=127.0.0.3
    cert show | --config pay/cluster.toml
"""
# Their keys are the user's data.
MAPS = ("metadata", "rejected_by_result", "errors", "latencies", "peers", "found.members")


def test_commands_print_the_pinned_keys(directory: Path) -> None:
    pinned = tomllib.loads(Path(__file__).with_name("json_keys.toml").read_text())
    printed: dict[str, dict[str, set[str]]] = {}

    for name, document in _documents(directory):
        _gather(document, "", printed.setdefault(name, {}))

    assert printed.keys() == pinned.keys()
    # Whether an object within is null, or a list of them is empty, depends on the moment.
    compared = [(name, path) for name in pinned for path in pinned[name] if path in ("", "[]") or path in printed[name]]
    differences = {(name, path): printed[name][path] ^ set(pinned[name][path].split()) for name, path in compared}
    assert {place: keys for place, keys in differences.items() if keys} == {}


def _documents(folder: Path) -> Iterator[tuple[str, object]]:
    target = folder / "target"
    target.mkdir()
    Path("pay.csv").write_text("debit_account,credit_account,amount,currency\nbank,ann,1,EUR\nbank,x,2,EUR\n")
    try:
        for line in SCRIPT.strip().replace("TARGET", target.as_uri()).splitlines():
            name, document = line.partition("|")[0].strip(), _document(line.replace("|", ""))
            if name:
                yield name, document
            if name == "down":
                for node in ("n1", "n2", "n3"):
                    shutil.move(f"raftpay-data/{node}", f"old/{node}")
    finally:
        _document("down")


def _document(line: str) -> object:
    if "--detach" in line:
        # In a process of its own, because the cluster outlives the command.
        return json.loads(subprocess.check_output([sys.executable, "-m", "raftpay_cli", "--json", *line.split()]))
    with contextlib.redirect_stdout(io.StringIO()) as out, contextlib.redirect_stderr(io.StringIO()) as said:
        run(["--json", "--deadline", "60", *shlex.split(line)])
    assert out.getvalue(), f"{line}: {said.getvalue()}"
    return json.loads(out.getvalue())


def _gather(value: object, path: str, keys_by_path: dict[str, set[str]]) -> None:
    if isinstance(value, list):
        for inner in value:
            _gather(inner, f"{path}[]", keys_by_path)
    elif isinstance(value, dict) and path == "balances":
        # Its keys are the ids of accounts.
        for inner in value.values():
            _gather(inner, "balances.*", keys_by_path)
    elif isinstance(value, dict) and not path.endswith(MAPS):
        keys_by_path.setdefault(path, set()).update(value)
        for key, inner in value.items():
            _gather(inner, f"{path}.{key}".lstrip("."), keys_by_path)
