"""A ledger with a long history, made once and kept in a folder: what queries and old ids cost is measured on it.

The accounts are opened first; then come batches of transfers between random ones of them, sealed as a node seals them.
The first `DORMANT` accounts take part in the first batch only: whoever asks about them asks all of history.
"""

from collections.abc import Iterator
from pathlib import Path
from typing import Final

from raftpay.history.archive import Archive
from raftpay.history.queries import SealedFiles
from raftpay.ledger import Account, Ledger, Transfer, TransferFlag
from raftpay.ledger.types import BATCH_EVENTS_MAX, Command, CreateAccounts, CreateTransfers
from raftpay.storage.disk import RealDisk

CLUSTER: Final = "bench"
DORMANT: Final = 1000
EPOCH_NS: Final = 1_780_000_000 * 10**9
# One batch in so many is of holds rather than of plain transfers.
_HOLDS_EVERY: Final = 50
_LENGTH_BYTES: Final = 4
# Sends transfers that follow each other to accounts that lie far apart.
_SPREAD: Final = 2_654_435_761


def account_id(number: int) -> str:
    return f"users:{number:07d}"


def transfer_id(number: int) -> str:
    return f"order-{number:012d}"


class LargeLedger:
    """accounts, transfers: how many there are. The folder is used again where it holds a ledger of that size."""

    def __init__(self, folder: Path, accounts: int, transfers: int) -> None:
        self.accounts, self.transfers = accounts, transfers
        folder = folder / f"{accounts}-{transfers}"
        folder.mkdir(parents=True, exist_ok=True)
        snapshot = folder / "ledger.image"
        self.archive = Archive.open(RealDisk(folder), CLUSTER)
        self.ledger = Ledger(SealedFiles(self.archive))
        if snapshot.exists():
            self.ledger.load(_read(snapshot))()
        else:
            self._make()
            _write(snapshot, self.ledger)

    def transfer(self, number: int) -> Transfer:
        """The one of that number: always the same."""
        active = self.accounts - DORMANT
        debit = number if number < DORMANT else DORMANT + number * _SPREAD % active
        credit = DORMANT + (debit - DORMANT + 1 + number % (active - 1)) % active
        flags = int(TransferFlag.PENDING) if number // BATCH_EVENTS_MAX % _HOLDS_EVERY == 1 else 0
        return Transfer(
            transfer_id(number), account_id(debit), account_id(credit), 100, number % 50, flags, f"invoice {number}"
        )

    def _make(self) -> None:
        ledger = self.ledger
        for first in range(0, self.accounts, BATCH_EVENTS_MAX):
            numbers = range(first, min(first + BATCH_EVENTS_MAX, self.accounts))
            accounts = [Account(account_id(number), "EUR") for number in numbers]
            ledger.apply(Command(max(ledger.time + 1, EPOCH_NS), [CreateAccounts(accounts)]))
        for first in range(0, self.transfers, BATCH_EVENTS_MAX):
            numbers = range(first, min(first + BATCH_EVENTS_MAX, self.transfers))
            made = [self.transfer(number) for number in numbers]
            results = ledger.apply(Command(ledger.time + 1, [CreateTransfers(made)]))
            assert not any(results[0].results)
            self.seal()

    def seal(self) -> None:
        """Seal what is complete, and let it leave the memory."""
        for segment in self.ledger.segments():
            for _ in self.archive.seal(segment.rows()):
                continue
            self.ledger.drop_before(segment.number + 1)


def _write(path: Path, ledger: Ledger) -> None:
    snapshot = ledger.snapshot()
    temporary = path.with_suffix(".tmp")
    with temporary.open("wb") as file:
        for chunk in snapshot.chunks():
            file.write(len(chunk).to_bytes(_LENGTH_BYTES, "big") + chunk)
    snapshot.release()
    temporary.rename(path)


def _read(path: Path) -> Iterator[bytes]:
    with path.open("rb") as file:
        while head := file.read(_LENGTH_BYTES):
            yield file.read(int.from_bytes(head, "big"))
