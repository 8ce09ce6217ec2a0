"""A month of a wallet and card business over HTTP, up to a balance sheet that DuckDB reproduces from the export.

    raftpay up --detach
    python examples/month.py $(cat raftpay-data/gateway.url)

It books into last month by value dates, and then closes that month permanently, so it runs only on an empty ledger.
Amounts are in cents. Every write has an id, and is sent again until the ledger has answered.
"""

import json
import subprocess
import sys
import tempfile
import time
import urllib.error
import urllib.request
from datetime import UTC, datetime, timedelta
from http.client import HTTPException
from typing import Any

import duckdb

API = sys.argv[1]
LAST_DAY = datetime.now(UTC).date().replace(day=1) - timedelta(days=1)
BANK, NETWORK, FEES, LOSSES = "assets:bank", "payable:network", "income:fees", "expenses:losses"
ANN, BEN, CY = "customers:ann", "customers:ben", "customers:cy"
BALANCE_SHEET = """
    WITH month AS (FROM read_parquet($files, hive_partitioning = true)
                   WHERE NOT is_internal AND coalesce(value_date, day) <= $last_day)
    SELECT split_part(account, ':', 1) || ':', currency, sum(change)
    FROM (SELECT credit_account AS account, currency, moved AS change FROM month
          UNION ALL SELECT debit_account, currency, -moved FROM month)
    GROUP BY ALL
"""


def call(method: str, path: str, body: Any = None, *, key: str = "", may_fail: bool = False) -> Any:
    """Returns the reply. A refusal ends the program, unless it may fail: then this returns its problem."""
    headers = {"Content-Type": "application/json"} | ({"Idempotency-Key": key} if key else {})
    data = None if body is None else json.dumps(body).encode()
    while True:
        try:
            request = urllib.request.Request(f"{API}/v1/{path}", data, headers, method=method)
            with urllib.request.urlopen(request, timeout=30) as reply:
                return json.load(reply)
        except urllib.error.HTTPError as error:
            problem = json.load(error)
            if problem["retry"] != "same_id":
                return problem if may_fail else sys.exit(f"{path}: {problem['detail']}")
        except (OSError, HTTPException) as error:
            print(f"no reply, trying again: {error}", file=sys.stderr)
        time.sleep(1)


def on(day: int, **fields: Any) -> dict[str, Any]:
    return {"value_date": str(LAST_DAY.replace(day=day)), **fields}


def leg(debit: str, credit: str, amount: int, *flags: str) -> dict[str, Any]:
    return {"debit_account": debit, "credit_account": credit, "amount": str(amount), "flags": flags}


def tell(title: str, path: str, *fields: str) -> None:
    found = call("GET", path)
    print(f"{title}:", ", ".join(f"{field} {found[field]}" for field in fields))


def open_wallets() -> None:
    for account in (BANK, NETWORK, FEES, LOSSES, "exchange:eur"):
        call("PUT", f"accounts/{account}", {"currency": "EUR"})
    call("PUT", "accounts/exchange:usd", {"currency": "USD"})
    call("PUT", f"accounts/{ANN}:usd", {"currency": "USD", "overdraft_limit": "0"})
    for account, credit_line, top_up in ((ANN, 0, 100_000), (BEN, 0, 5_000), (CY, 50_000, 2_000)):
        call("PUT", f"accounts/{account}", {"currency": "EUR", "overdraft_limit": str(credit_line)})
        call("PUT", f"transfers/top-up-{account}", leg(BANK, account, top_up) | on(1))


def ann_travels() -> None:
    exchange = [leg(ANN, "exchange:eur", 10_000), leg(ANN, FEES, 100), leg("exchange:usd", f"{ANN}:usd", 10_800)]
    call("PUT", "transactions/dollars", on(2, legs=exchange))

    # She stays longer than she had booked, and the hotel charges her twice.
    call("PUT", "holds/hotel", leg(ANN, NETWORK, 30_000) | {"timeout_s": 7 * 86_400})
    call("POST", "holds/hotel/adjust", {"total": "45000", "timeout_s": 14 * 86_400}, key="hotel-longer")
    call("POST", "holds/hotel/post", on(5, amount="20000", flags=["keep_rest"]), key="hotel-1")
    tell("hotel", "holds/hotel", "captured", "remaining")
    call("POST", "holds/hotel/adjust", {"total": "42000"}, key="hotel-bill")
    call("POST", "holds/hotel/post", on(8), key="hotel-2")

    # A withdrawal and its fee are held together. She then reports her card lost, but the cash has been paid out.
    call("PUT", "transactions/cash", {"legs": [leg(ANN, NETWORK, 10_000, "pending"), leg(ANN, FEES, 200, "pending")]})
    print("open holds:", *(hold["id"] for hold in call("GET", f"holds?account={ANN}")["items"]))
    call("PATCH", f"accounts/{ANN}", {"frozen": True})
    call("POST", "transactions/cash/post", on(9, flags=["forced"]), key="cash-paid")
    call("PATCH", f"accounts/{ANN}", {"frozen": False})

    # The hotel refunds one night. She disputes the rest of that charge, and the hotel wins.
    call("POST", "transfers/hotel-2/reverse", on(10, amount="7000"), key="one-night")
    call("POST", "transfers/hotel-2/reverse", on(12, flags=["take_rest"]), key="dispute")
    tell("second charge", "transfers/hotel-2", "amount", "refunded")
    call("POST", "transfers/dispute/reverse", on(20, flags=["forced"]), key="representment")


def ben_leaves_a_debt() -> None:
    # The capture of a taxi ride comes after its hold has expired.
    call("PUT", "holds/taxi", leg(BEN, NETWORK, 1_000) | {"timeout_s": 1})
    while call("GET", "holds/taxi")["pending_status"] != "expired":
        time.sleep(0.2)
    call("PUT", "transfers/taxi-late", leg(BEN, NETWORK, 1_000, "forced") | on(13))

    # He tips more than he has, and then his bank takes the top-up back.
    call("PUT", "holds/dinner", leg(BEN, NETWORK, 4_000))
    call("POST", "holds/dinner/post", on(14, amount="4600", flags=["forced"]), key="dinner-with-tip")
    call("POST", f"transfers/top-up-{BEN}/reverse", on(18, flags=["forced"]), key="chargeback")
    tell("ben", f"accounts/{BEN}", "balance", "available")
    print("his coffee:", call("PUT", "holds/coffee", leg(BEN, NETWORK, 300), may_fail=True)["code"])


def cy_leaves() -> None:
    call("PUT", "transfers/bicycle", leg(CY, NETWORK, 32_000) | on(21))
    call("PATCH", f"accounts/{CY}", {"overdraft_limit": "10000", "force": True})
    tell("cy", f"accounts/{CY}", "balance", "overdraft_limit")
    call("PUT", "transfers/repayment", leg(BANK, CY, 35_000) | on(25))
    print("paid out:", call("POST", f"accounts/{CY}/empty", on(26, credit_account=BANK), key="payout")["amount"])
    call("POST", f"accounts/{CY}/close", {"credit_account": BANK}, key="goodbye")
    tell("cy", f"accounts/{CY}", "balance", "status")


def close_the_month() -> None:
    call("PUT", "transfers/settlement", leg(NETWORK, BANK, 60_000) | on(27))
    call("PUT", "transfers/write-off", leg(LOSSES, BEN, 5_600) | on(LAST_DAY.day))
    call("POST", "period/close", {"through": str(LAST_DAY), "confirm": str(LAST_DAY)})
    fee = leg(ANN, FEES, 500)
    print("a forgotten fee:", call("PUT", "transfers/fee", fee | on(28), may_fail=True)["code"])
    call("PUT", "transfers/fee", fee)  # It counts today instead.
    lines = call("GET", f"accounts/{ANN}/statement?by=value&from={LAST_DAY.replace(day=1)}&to={LAST_DAY}")["items"]
    print(f"ann's statement: {len(lines)} lines, balance {lines[-1]['balance']}")


def exported_sheet() -> list[tuple[str, str, int]]:
    with tempfile.TemporaryDirectory() as folder, duckdb.connect() as database:
        export = [sys.executable, "-m", "raftpay_cli", "export", "--to", folder]
        subprocess.run(export, stdout=subprocess.DEVNULL, check=True)
        named = {"files": f"{folder}/transfers/*/*.parquet", "last_day": LAST_DAY}
        return sorted(database.execute(BALANCE_SHEET, named).fetchall())


def main() -> None:
    if call("GET", "accounts")["items"]:
        sys.exit("This ledger has accounts, and the example would close its last month. Use `raftpay up` elsewhere.")
    for step in (open_wallets, ann_travels, ben_leaves_a_debt, cy_leaves, close_the_month):
        step()
    groups = call("GET", f"balances?depth=1&by=value&at={LAST_DAY}")["items"]
    sheet = sorted((one["group"], one["currency"], int(one["balance"])) for one in groups)
    for group, currency, balance in sheet:
        print(f"{group:12}{balance:>8} {currency}")
    if (exported := exported_sheet()) != sheet:
        sys.exit(f"The export gives another balance sheet: {exported}")
    print("DuckDB gets the same from the export.")


if __name__ == "__main__":
    main()
