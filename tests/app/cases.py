"""The payments that are sent through every entrance, and what the ledger shows of them afterwards."""

import itertools

from msgspec.structs import replace

from raftpay import AccountQuery
from tests.app.entrances import by_iso_file, by_iso_route, http_lines, is_account

_numbers = itertools.count()
ZERO = {"overdraft_limit": 0}
TEXTS = {"code": 7, "reference": 'Zoë, "2" ; 3', "metadata": {"order": "17=a"}}


def move(debit, credit, amount, *flags, **more):
    return {"debit_account": debit, "credit_account": credit, "amount": amount, "flags": [*flags], **more}


def end(flag, target, *flags, **more):
    return {"flags": [flag, *flags], "target_id": str(target), **more}


def case(ann, *transfers, currency="EUR"):
    """ann: the fields of that account. Transfers are numbered from 0."""
    lines = [{"id": "bank"}, {"id": "ann", **ann}, *({"id": str(n), **one} for n, one in enumerate(transfers))]
    return [line | {"currency": currency} for line in lines]


# With the lines of ann's statement.
CASES = {
    "no limit": (case({}, move("ann", "bank", 1234)), "-12.34"),
    "a limit of 0": (case(ZERO, move("ann", "bank", 1), move("bank", "ann", 5), move("ann", "bank", 5)), "0.05 -0.05"),
    "a limit": (case({"overdraft_limit": 500}, move("ann", "bank", 501), move("ann", "bank", 500)), "-5.00"),
    "no surplus": (
        case({"flags": ["credits_must_not_exceed_debits"]}, move("bank", "ann", 1), move("ann", "bank", 2)),
        "-0.02",
    ),
    "texts": (case(TEXTS, move("bank", "ann", 100, **TEXTS)), "1.00"),
    "no decimals": (case({}, move("bank", "ann", 1200), currency="JPY"), "1200"),
    "three decimals": (case({}, move("bank", "ann", 1200), currency="KWD"), "1.200"),
    "recorded decimals": (
        case({"overdraft_limit": 50_000}, move("ann", "bank", 50_000), move("ann", "bank", 1), currency="XAU"),
        "-5.0000",
    ),
    "a hold": (
        case(ZERO, move("bank", "ann", 9), move("ann", "bank", 9, "pending", timeout_s=9000), move("ann", "bank", 1)),
        "0.09",
    ),
    "post and void": (
        case(
            {},
            *[move("ann", "bank", 90, "pending")] * 3,
            end("post_pending", 0),
            end("post_pending", 1, amount=40),
            end("void_pending", 2),
        ),
        "-0.90 -0.40",
    ),
    "reversals": (case({}, move("bank", "ann", 90), end("reversal", 0, amount=10), end("reversal", 0)), "0.90 -0.10"),
    "balancing": (case({}, move("bank", "ann", 30), move("ann", "bank", 99, "balancing_debit")), "0.30 -0.30"),
    "a chain": (case(ZERO, move("bank", "ann", 1, "linked"), move("ann", "bank", 2), move("bank", "ann", 3)), "0.03"),
    "forced": (
        case(
            ZERO,
            move("bank", "ann", 9),
            move("ann", "bank", 9, "pending"),
            end("post_pending", 1, "forced", amount=11),
            move("ann", "bank", 5, "forced"),
            end("reversal", 0, "forced"),
            move("ann", "bank", 1),
        ),
        "0.09 -0.11 -0.05 -0.09",
    ),
    "a hold that changes": (
        case(
            {"overdraft_limit": 90},
            move("ann", "bank", 50, "pending"),
            end("adjust", 0, amount=91),
            end("adjust", 0, amount=90),
            end("post_pending", 0, "keep_rest", amount=60),
            end("adjust", 0, amount=70),
            end("adjust", 0, timeout_s=9000),
            end("post_pending", 0),
        ),
        "-0.60 -0.10",
    ),
    "the rest": (
        case(
            {"overdraft_limit": 500},
            move("bank", "ann", 90),
            end("reversal", 0, amount=10),
            end("reversal", 0, "take_rest"),
            move("bank", "ann", 7),
            {"debit_account": "ann", "credit_account": "bank", "flags": ["take_rest"]},
        ),
        "0.90 -0.10 -0.80 0.07 -0.07",
    ),
    "closed permanently": (
        case(
            {},
            move("bank", "ann", 5),
            move("ann", "bank", 5, "pending", "closing_debit"),
            end("post_pending", 1, "forced"),
            end("void_pending", 1),
            move("bank", "ann", 1, "forced"),
        ),
        "0.05 -0.05",
    ),
    "value dates": (
        case(
            {},
            move("bank", "ann", 90, value_date="2024-02-29"),
            end("reversal", 0, value_date="2024-03-01"),
            move("bank", "ann", 1, value_date="2140-01-01"),
        ),
        "0.90 -0.90",
    ),
}


def entered(entrance, lines, client, web):
    """Sends them under new ids. Returns ann's id, and all that the ledger then has, without ids and times."""
    prefix, ids = f"e{next(_numbers)}-", ("id", "debit_account", "credit_account", "target_id")
    entrance([line | {name: prefix + line[name] for name in ids if name in line} for line in lines], client, web)
    accounts = client.lookup_accounts([prefix + line["id"] for line in lines if is_account(line)])
    transfers = list(client.iter_account_transfers(AccountQuery(prefix + "ann")))
    if entrance in (by_iso_file, by_iso_route):
        # Only a pain.001 has such a date, and its payments keep it.
        for transfer in transfers:
            del transfer.metadata["execution_date"]
    records = [replace(one, created_at=0) for one in accounts] + [replace(one, id="", timestamp=0) for one in transfers]
    balances = [line["balance"] for line in http_lines(web, prefix + "ann")]
    return prefix + "ann", [repr(one).replace(prefix, "") for one in records] + balances
