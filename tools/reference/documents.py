"""docs/reference/json.md: the keys that commands print with --json, from running them on a local cluster."""

import contextlib
import io
import json
import shlex
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

from raftpay_cli.root import run
from tools.reference.markdown import table

# In this order. What is before the bar names the row; a line that begins with it only prepares others.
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


def blocks() -> Iterator[str]:
    rows = []
    for name, document in documents():
        found: dict[str, dict[str, None]] = {}
        _gather(document, "", found)
        top, *inner = (f"{f'**{path}**: ' * bool(path)}`{'`, `'.join(keys)}`" for path, keys in found.items() if keys)
        rows.append((f"`{name}`", top, "<br>".join(inner)))
    yield table(["command", "keys", "keys of the objects within"], rows)


def documents() -> Iterator[tuple[str, object]]:
    with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder):
        target = Path(folder, "target")
        target.mkdir()
        Path("pay.csv").write_text("debit_account,credit_account,amount,currency\nbank,ann,1,EUR\nbank,x,2,EUR\n")
        try:
            for line in SCRIPT.strip().replace("TARGET", target.as_uri()).splitlines():
                name, document = line.partition("|")[0].strip(), _document(line.replace("|", ""))
                if name:
                    yield name, document
                for node in ("n1", "n2", "n3") if name == "down" else ():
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


def _gather(value: object, path: str, found: dict[str, dict[str, None]]) -> None:
    if isinstance(value, list):
        for inner in value:
            _gather(inner, f"{path}[]", found)
    elif isinstance(value, dict) and not path.endswith(MAPS):
        found.setdefault(path, {}).update(dict.fromkeys(value))
        for key, inner in value.items():
            _gather(inner, f"{path}.{key}".lstrip("."), found)
