"""Stands in for log_parser.pyx, which reads events straight from msgpack, without a Python object for each.

Each function may decline, and command_codec.py then asks msgspec. Here they all do. The parser judges no event: it only
establishes that msgspec would decode the bytes too, to the same values, and that no field exceeds its limit.
"""

from collections.abc import Sequence

from raftpay.ledger.events import Events, TransferCommand
from raftpay.ledger.types import Transaction, Transfer


def try_parse_command(payload: bytes) -> TransferCommand | None:
    """Parse a log entry that has only transfers and transactions."""
    return None


def try_parse_accounts(accounts: bytes) -> Events | None:
    return None


def scan_transfers(transfers: bytes | memoryview) -> tuple[int, int, int]:
    return 0, 0, 0


def scan_accounts(accounts: bytes | memoryview) -> tuple[int, int]:
    return 0, 0


def scan_transactions(transactions: bytes | memoryview) -> tuple[int, int]:
    return 0, 0


def pack_transfers(transfers: Sequence[Transfer]) -> tuple[bytes, int, int] | None:
    return None


def pack_transactions(transactions: Sequence[Transaction]) -> bytes | None:
    return None
