"""An application of 0.14.0, which test_upgrade.py runs with the code of that release.

`version_1.py ADAPTER URL ADDRESSES PREFIX` makes and fills its tables, and prints a line. After a line on its input, it
goes on as a process does that a rolling deployment has not replaced yet, and prints what happens as JSON.
"""

import json
import sys

from raftpay import Account, Client, Transfer
from raftpay.outbox import OutboxError
from tests.outbox.application import NotingApplication, create_tables

adapter, url, addresses, prefix = sys.argv[1:]
create_tables(adapter, url)
app = NotingApplication(adapter, url, lambda _: Client(addresses.split(","), deadline_s=60))


def gift(id_, amount=1):
    return Transfer(prefix + id_, f"{prefix}bank", f"{prefix}shop", amount)


for name in ("bank", "shop", "shop"):
    app.wait(app.add(Account(prefix + name, "EUR"), then=None))
for id_ in ("handled-twice", "handled-twice", "done-and-waiting", "other-data", "other-amount"):
    app.wait(app.add(gift(id_)))
app.add(gift("done-and-waiting"))
app.add(gift("other-data"), data="another order")
app.add(gift("other-amount", 2))
app.add(gift("waiting-twice"), key="one")
app.add(gift("needs-the-second"), needs=app.add(gift("waiting-twice"), key="another"))
app.add(Account(f"{prefix}late", "EUR"), then=None)
app.add(Transfer(f"{prefix}late", f"{prefix}bank", f"{prefix}late", 1))
print("filled", flush=True)

input()
states = [app.wait(app.add(gift(id_)), 1).state for id_ in ("by-both", "by-old")]
error = None
try:
    app.work()
except OutboxError as refusal:
    error = str(refusal)
app.close()
print(json.dumps([states, error]))
