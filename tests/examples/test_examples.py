"""The programs in examples/ run against `raftpay up`."""

import json
import os
import runpy
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.long


EXAMPLES = Path(__file__).resolve().parents[2] / "examples"
PROGRAMS = Path(sys.prefix, "programs")
TYPE_CHECKS = """
const later: [Schemas["Problem"]["code"], Schemas["ChangeView"]["kind"]] = ["a_later_code", "a.later_kind"];
const known: [Schemas["KnownCode"], Schemas["KnownKind"]] = ["quota", "hold.expired"];
// @ts-expect-error
const misspeltCode: Schemas["KnownCode"] = "exceeds_credit";
// @ts-expect-error
const misspeltKind: Schemas["KnownKind"] = "hold.expird";
"""


def run(*command, cwd, **environment):
    done = subprocess.run(command, cwd=cwd, env=os.environ | environment, capture_output=True, text=True, timeout=300)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout.splitlines()


def started(tmp_path_factory):
    folder, raftpay = tmp_path_factory.mktemp("examples"), [sys.executable, "-m", "raftpay_cli"]
    url = json.loads("".join(run(*raftpay, "up", "--detach", "--json", cwd=folder)))["gateway"]
    yield folder, url
    run(*raftpay, "down", cwd=folder)


up = pytest.fixture(started, scope="module", name="up")
empty = pytest.fixture(started, name="empty")


def test_the_month_ends_with_a_balance_sheet_that_the_export_gives_too(empty):
    folder, url = empty

    assert run(sys.executable, EXAMPLES / "month.py", url, cwd=folder, no_proxy="*") == [
        "hotel: captured 20000, remaining 25000",
        "open holds: cash/0 cash/1",
        "second charge: amount 22000, refunded 22000",
        "ben: balance -5600, available 0",
        "his coffee: exceeds_credits",
        "cy: balance -30000, overdraft_limit 10000",
        "paid out: 5000",
        "cy: balance 0, status closed",
        "a forgotten fee: period_closed",
        "ann's statement: 10 lines, balance 44700",
        "assets:       -72000 EUR",
        "customers:     44700 EUR",
        "customers:     10800 USD",
        "exchange:      10000 EUR",
        "exchange:     -10800 USD",
        "expenses:      -5600 EUR",
        "income:          300 EUR",
        "payable:       22600 EUR",
        "DuckDB gets the same from the export.",
    ]
    with pytest.raises(AssertionError, match="would close its last month"):
        run(sys.executable, EXAMPLES / "month.py", url, cwd=folder, no_proxy="*")


def test_the_webhook_example_sells_refunds_and_hears_of_both(up):
    folder, url = up

    assert run(sys.executable, EXAMPLES / "webhooks.py", url, cwd=folder, no_proxy="*") == [
        "after the sale: seller 4500, fees 500",
        "after the refund: seller 0, fees 0",
        "transfers of the order: 5",
        "webhook: hold.placed",
        "webhook: transaction.made",
        "webhook: transaction.made",
    ]


def test_the_webhook_example_drops_repeats_and_undoes_what_was_lost(monkeypatch):
    monkeypatch.setattr(sys, "argv", ["webhooks.py", "http://127.0.0.1:1"])
    example = runpy.run_path(str(EXAMPLES / "webhooks.py"))
    safe, lost, rewound, new = ("a-1", 1, "safe"), ("a-2", 2, "lost"), ("b-1", 1, "ledger.rewound"), ("b-2", 2, "new")

    for event in (safe, lost, lost, rewound, safe, new, rewound, new):
        example["handle"](dict(zip(("cursor", "sequence", "kind"), event, strict=True)))

    assert list(example["events"].queue) == ["safe", "lost", "undo lost", "new"]


def test_a_typescript_client_is_generated_from_the_document_compiles_and_pays(up, tmp_path):
    for name in ("package.json", "pay.ts"):
        shutil.copy(EXAMPLES / "typescript" / name, tmp_path)
    with (tmp_path / "pay.ts").open("a") as program:
        program.write(TYPE_CHECKS)
    (tmp_path / "node_modules").symlink_to(PROGRAMS / "typescript" / "node_modules")
    path = f"{PROGRAMS / 'bin'}{os.pathsep}{os.environ['PATH']}"

    printed = run("npm", "start", "--no-update-notifier", cwd=tmp_path, API=up[1], PATH=path)

    assert printed[-3:] == ["Ann has too little money", f"paid: {2**53 + 1}", "refused: exceeds_credits, retry: new_id"]
