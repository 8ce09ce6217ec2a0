"""0.3.0 and the present code take turns on one archive, and give the same pages and cursors."""

import os
import subprocess
import sys

from tests.releases.table import DEADLINE_S, PRESENT, RELEASES

# Seals up to so many segments, and prints what the queries on accounts return.
PROGRAM = """
import sys
from pathlib import Path
try:
    from raftpay.history.archive import Archive
    from raftpay.history.queries import SealedFiles
except ImportError:
    from raftpay.archive.archive import Archive
    from raftpay.archive.history import SealedFiles
from raftpay.ledger import Account, AccountQuery, Command, CreateAccounts, CreateTransfers, Ledger, Transfer
from raftpay.ledger.ledger import WindowSizes
from raftpay.storage.disk import RealDisk

archive, names = Archive.open(RealDisk(Path()), "pay-1"), [f"a{number}" for number in range(12)]
ledger = Ledger(SealedFiles(archive), sizes=WindowSizes(2, 2))
for number in range(int(sys.argv[1])):
    paid = CreateTransfers([Transfer(f"{side}{number}", "a0", names[number % 11 + 1], 1) for side in "tu"])
    opened = CreateAccounts([Account(name, "EUR") for name in names])
    ledger.apply(Command(100 * number + 1, [paid] if number else [opened, paid]), version=4)
    list(archive.seal(ledger.segments()[0].rows()))
    ledger.drop_before(number + 1)
for name in names:
    page = None
    while page is None or page.cursor:
        page = ledger.account_balances(AccountQuery(name, limit=3, cursor=page.cursor if page else ""))
        print(page, ledger.balance_at(name, 2500))
for index in getattr(archive, "indexes", ()):
    while index.has_work:
        list(index.work())
"""


def test_a_node_may_go_back_and_be_upgraded_again(code_of, tmp_path):
    def run(code, segments):
        command = [sys.executable, "-c", PROGRAM, str(segments)]
        return subprocess.check_output(command, cwd=tmp_path, env=os.environ | code.environment, timeout=DEADLINE_S)

    run(PRESENT, 17)
    old = run(code_of(RELEASES[3]), 33)
    assert len([*tmp_path.glob("index/accounts-*")]) == 1

    assert run(PRESENT, 33) == old
    assert b"u32" in old
    assert len([*tmp_path.glob("index/accounts-*")]) == 2
