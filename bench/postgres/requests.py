"""The requests of the benchmark, as wrk and pgbench send them. python_client.py has a method for each."""

from dataclasses import dataclass
from typing import Final


@dataclass(frozen=True)
class Request:
    """One kind of request. `lua` is an expression for wrk.lua, and `sql` a pgbench script. Both are optional."""

    lua: str = ""
    sql: str = ""
    is_read: bool = True
    has_python: bool = True
    # The number of callers, each of which sends its next request when it has the answer to the last.
    callers: int = 64


def _pair(leg: int) -> str:
    return (
        f"\\set debit{leg} random(0, :accounts - 1)\n"
        f"\\set credit{leg} (:debit{leg} + random(1, :accounts - 1)) % :accounts\n"
    )


_ACCOUNT: Final = "\\set account random(0, :accounts - 1)\n"
_NUMBER: Final = "\\set number random(0, :transfers - 1)\n"
_COLUMNS: Final = "id, debit_account, credit_account, amount, currency, reference, transaction_id, time"
_NEW_ID: Final = "id_of(nextval('numbers'))"

REQUESTS: Final = {
    "empty": Request('get("/healthz")', has_python=False),
    "balance": Request('get("/v1/accounts/" .. account())', _ACCOUNT + "SELECT * FROM accounts WHERE id = :account"),
    "last_20": Request(
        'get("/v1/accounts/" .. account() .. "/transfers?limit=20&newest_first=true")',
        f"""{_ACCOUNT}(SELECT {_COLUMNS} FROM transfers WHERE debit_account = :account ORDER BY time DESC LIMIT 20)
        UNION ALL (SELECT {_COLUMNS} FROM transfers WHERE credit_account = :account ORDER BY time DESC LIMIT 20)
        ORDER BY time DESC LIMIT 20""",
    ),
    "old_transfer": Request(
        'get("/v1/transfers/" .. old_id())', f"{_NUMBER}SELECT {_COLUMNS} FROM transfers WHERE id = id_of(:number)"
    ),
    "past_balance": Request(
        'get("/v1/accounts/" .. account() .. "/balance?at=" .. past_time())',
        f"""{_ACCOUNT}{_NUMBER}(SELECT time, debit_balance FROM transfers
            WHERE debit_account = :account AND time <= time_of(:number) ORDER BY time DESC LIMIT 1)
        UNION ALL (SELECT time, credit_balance FROM transfers
            WHERE credit_account = :account AND time <= time_of(:number) ORDER BY time DESC LIMIT 1)
        ORDER BY time DESC LIMIT 1""",
    ),
    "quiet_account": Request('get("/v1/accounts/w:quiet/transfers?limit=20&newest_first=true")'),
    "transfer": Request(
        'put("/v1/transfers/", leg())', f"{_pair(0)}SELECT transfer({_NEW_ID}, :debit0, :credit0, 1)", is_read=False
    ),
    "transaction": Request(
        """put("/v1/transactions/", '{"legs":[' .. leg() .. "," .. leg() .. "," .. leg() .. "]}")""",
        f"""{_pair(0)}{_pair(1)}{_pair(2)}SELECT transaction_of(ARRAY[{_NEW_ID}, {_NEW_ID}, {_NEW_ID}],
        ARRAY[:debit0, :debit1, :debit2]::bigint[], ARRAY[:credit0, :credit1, :credit2]::bigint[], '{{1, 1, 1}}')""",
        is_read=False,
    ),
    "ordinary": Request(is_read=False, callers=1),
    "cards": Request(is_read=False, callers=1),
}
