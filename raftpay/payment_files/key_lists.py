"""Stores the keys of each file of a run, and refuses a later file in which paid lines may have other keys.

A file that has only some of another file's paid keys may be that file with a changed key, which would be paid again.
With `--key credit_account`, that happens whenever an employee gets a new account. A file that has only unpaid keys
claims nothing about the others. And a whole list may have been renumbered, if its key is a row's number.
"""

from base64 import b64decode, b64encode
from collections.abc import AsyncIterator, Collection, Iterator, Sequence
from functools import cached_property
from hashlib import blake2b
from itertools import batched
from typing import Final, cast

from raftpay.errors import ConfigError
from raftpay.model import Transfer, TransferRecord
from raftpay.payment_files.first_build import content_of
from raftpay.payment_files.ids import KEY_HASH_BYTES, KeyedIds
from raftpay.payment_files.lines import abridged
from raftpay.payment_files.options import PayOptions
from raftpay.payment_files.register import ITEMS_PER_REQUEST, FileRegister, register_record
from raftpay.payment_files.spool import CheckedBatches
from raftpay.payment_files.submitter import lookup_payments

# In Base64, the hashes of eight keys fit into a record's reference.
_PIECE_BYTES: Final = 8 * KEY_HASH_BYTES


class KeyList:
    """The keys of one file's valid lines, each as its hash."""

    def __init__(self, options: PayOptions, checked: CheckedBatches, register: FileRegister) -> None:
        self._options = options
        self._checked = checked
        self._register = register
        self._hashes = b"".join(b"".join(KeyedIds.hash_in(item.id) for item in batch.items) for batch in checked)
        # The list is stored under this digest, so files with the same keys share it, even in different runs.
        self.digest = blake2b(self._hashes, digest_size=16).hexdigest()

    async def store(self) -> None:
        pieces = enumerate(_cut(self._hashes, _PIECE_BYTES), 1)
        await self._register.write(
            register_record(f"ids:{self.digest}:keys:{number}", b64encode(piece).decode()) for number, piece in pieces
        )

    async def check_whole(self, content: str, files: Sequence[TransferRecord]) -> None:
        """Raise ConfigError if this file, whose digest is `content`, lacks paid keys of a related one of `files`."""
        is_resumed = any(file.reference == f"{content} {self.digest}" for file in files)
        if len(files) > is_resumed:
            await self._check_not_renumbered()
        # A resumed file is compared again, because an earlier one may have been retried since.
        others = [file for file in reversed(files) if not file.reference.endswith(self.digest)]
        own = set(_cut(self._hashes, KEY_HASH_BYTES)) if others else set()
        for file in others:
            theirs = await self._keys_of(file)
            if theirs <= own or (is_resumed and own <= theirs):
                continue
            if file.reference.startswith(content) and not own <= theirs:
                raise ConfigError(
                    f"{self._options.path} had other keys when it was begun, and nothing was sent. Read it with the "
                    "same options as then, such as --encoding and --map, or its lines would be paid again"
                )
            shared = await self._find_paid(own & theirs)
            if not shared or (is_resumed and len(await self._find_paid(own - theirs)) == len(own - theirs)):
                continue
            if gone := await self._find_paid(theirs - own):
                raise self._partial_error(file, shared, [payment.credit_account for payment in gone.values()])

    async def _check_not_renumbered(self) -> None:
        """Raise ConfigError if an unpaid key may name a paid line, because the paid keys now name other lines."""
        displaced, unpaid = dict[tuple[object, ...], int](), list[tuple[int, Transfer]]()
        # The lines whose key was paid with other accounts, each with those of its traits that are new to its key.
        changed = dict[int, set[tuple[object, ...]]]()
        # A list may well be continued from another account, so only one of several payers tells a line from others.
        payers = {row.debit_account for batch in self._checked for row in cast("list[Transfer]", batch.items)}
        async for line, row, paid in self._rows():
            if paid is None:
                unpaid.append((line, row))
                continue
            displaced |= dict.fromkeys(_traits(paid) - _traits(row), line)
            if paid.credit_account != row.credit_account or (
                paid.debit_account != row.debit_account and len(payers) > 1
            ):
                changed[line] = _traits(row) - _traits(paid)
        # A malformed line may name anybody.
        skipped = {KeyedIds.hash_in(bad.id): bad.line for batch in self._checked for bad in batch.rejections if bad.id}
        for key, paid in (await self._find_paid(skipped)).items():
            displaced |= dict.fromkeys(_traits(paid), skipped[key])
        if moves := [(line, displaced[trait]) for line, row in unpaid for trait in _traits(row) if trait in displaced]:
            lines, others = (abridged(sorted(set(side))) for side in zip(*moves, strict=True))
            raise ConfigError(
                f"{self._options.path}, line {lines}: this payment was already made, under a key that now belongs to "
                f"another payment (line {others}), so the lines may have been renumbered. Nothing was sent. Give each "
                "paid line the key, accounts and amount with which it was paid, and give each new payment or top-up "
                "an unused key"
            )
        # If a line's accounts have changed too, only the other lines show the move. Row numbers need no such sign.
        second = KeyedIds.hash_in(KeyedIds(self._options.run).id_of(["2"]))
        may_count_rows = second in _cut(self._hashes, KEY_HASH_BYTES)
        if unpaid and changed and (may_count_rows or any(displaced.keys() & traits for traits in changed.values())):
            raise ConfigError(
                f"{self._options.path}, line {abridged(list(changed))}: this key was paid with other accounts, so the "
                f"lines may have been renumbered, and line {abridged([line for line, _ in unpaid])} may be paid "
                "already. Nothing was sent. Give each paid line the key, accounts and amount with which it was paid, "
                "and give each new payment or top-up an unused key"
            )

    @cached_property
    def payments_digest(self) -> str:
        """A digest of the valid lines' ids and payments, whatever their order. Ledgers store it."""
        payments = (payment for batch in self._checked for payment in cast("list[Transfer]", batch.items))
        hashes = (blake2b(payment.id.encode() + content_of(payment), digest_size=16) for payment in payments)
        return f"{sum(int.from_bytes(each.digest()) for each in hashes):x}"

    async def _rows(self) -> AsyncIterator[tuple[int, Transfer, TransferRecord | None]]:
        """Yield each valid line's number and transfer, and the payment that the run has made for its key."""
        for batch in self._checked:
            payments = await lookup_payments(self._register.client, [item.id for item in batch.items])
            for row in zip(batch.lines, cast("list[Transfer]", batch.items), payments, strict=True):
                yield row

    async def _keys_of(self, file: TransferRecord) -> set[bytes]:
        pieces = await self._register.entries(f"ids:{file.reference.split()[1]}:keys")
        return {key for piece in pieces for key in _cut(b64decode(piece.reference), KEY_HASH_BYTES)}

    async def describe_unpaid(self, lines: Collection[int]) -> str:
        """Return a short list of those of these lines whose keys the run has not paid, or "" if there are none."""
        return abridged([line async for line, _, paid in self._rows() if line in lines and not paid])

    async def _find_paid(self, keys: Collection[bytes]) -> dict[bytes, TransferRecord]:
        """Return the payment for each of these keys that the run has paid."""
        ids = KeyedIds(self._options.run)
        payments = dict[bytes, TransferRecord]()
        for page in batched(keys, ITEMS_PER_REQUEST, strict=False):
            records = await lookup_payments(self._register.client, list(map(ids.id_of_hash, page)))
            payments |= {key: record for key, record in zip(page, records, strict=True) if record}
        return payments

    def _partial_error(self, other: TransferRecord, shared: Collection[bytes], gone: Collection[str]) -> ConfigError:
        lines = (line for batch in self._checked for line in batch.lines)
        paid_lines = [
            line for line, key in zip(lines, _cut(self._hashes, KEY_HASH_BYTES), strict=True) if key in shared
        ]
        return ConfigError(
            f"{self._options.path} has some paid keys of {other.metadata['file']} (line {abridged(paid_lines)}), but "
            f"lacks others (paid to {abridged(sorted(gone))}), so a key may have changed. Nothing was sent. Give the "
            "whole list, with each key as it was paid, or only the lines that are not paid yet. A second payment to "
            "somebody needs a key or a run of its own"
        )


def _traits(payment: Transfer | TransferRecord) -> set[tuple[object, ...]]:
    """Return what tells a line from others: its payee, or if many have that its payer too, or else also its amount."""
    parts = payment.credit_account, payment.debit_account, payment.amount
    return {parts[:1], parts[:2], parts}


def _cut(data: bytes, size: int) -> Iterator[bytes]:
    return (data[start : start + size] for start in range(0, len(data), size))
