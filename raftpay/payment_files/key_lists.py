"""Stores the keys of each file of a run, and refuses a file that has only some of another file's paid keys.

Such a file may be the other one with a changed key, which would be paid again. With `--key credit_account`, that
happens whenever an employee gets a new account. The whole list shows that no key has changed, and a file that has only
unpaid keys claims nothing about the others.
"""

from base64 import b64decode, b64encode
from collections.abc import Collection, Iterator, Sequence
from hashlib import blake2b
from itertools import takewhile
from typing import Final

from raftpay.errors import ConfigError
from raftpay.ledger import TransferRecord
from raftpay.payment_files.ids import KEY_HASH_BYTES, KeyedIds
from raftpay.payment_files.options import PayOptions
from raftpay.payment_files.register import ITEMS_PER_REQUEST, FileRegister, register_record
from raftpay.payment_files.spool import CheckedBatches
from raftpay.payment_files.submitter import lookup_payments

# In Base64, the hashes of eight keys fit into a record's reference.
_PIECE_BYTES: Final = 8 * KEY_HASH_BYTES
_SHOWN_MAX: Final = 10


class KeyList:
    """The keys of one file's valid lines, each as its hash."""

    def __init__(self, options: PayOptions, checked: CheckedBatches, register: FileRegister) -> None:
        self._options = options
        self._checked = checked
        self._register = register
        self._hashes = b"".join(b"".join(KeyedIds.hash_in(event.id) for event in batch.events) for batch in checked)
        # The list is stored under this digest, so files with the same keys share it, even in different runs.
        self.digest = blake2b(self._hashes, digest_size=16).hexdigest()

    async def store(self) -> None:
        pieces = enumerate(_cut(self._hashes, _PIECE_BYTES), 1)
        await self._register.write(
            register_record(f"ids:{self.digest}:keys:{number}", b64encode(piece).decode()) for number, piece in pieces
        )

    async def check_whole(self, content: str, files: Sequence[TransferRecord]) -> None:
        """Raise ConfigError if this file, whose digest is `content`, lacks paid keys of a related one of `files`."""
        # A file that is resumed has been compared with the files before it.
        others = list(takewhile(lambda file: file.reference != f"{content} {self.digest}", reversed(files)))
        is_resumed = len(others) < len(files)
        others = [file for file in others if not file.reference.endswith(self.digest)]
        own = set(_cut(self._hashes, KEY_HASH_BYTES)) if others else set()
        for file in others:
            their_content, their_digest = file.reference.split()
            pieces = await self._register.entries(f"ids:{their_digest}:keys")
            theirs = {key for piece in pieces for key in _cut(b64decode(piece.reference), KEY_HASH_BYTES)}
            if theirs <= own or (is_resumed and own <= theirs):
                continue
            if their_content == content and not own <= theirs:
                raise ConfigError(
                    f"{self._options.path} had other keys when it was begun, and nothing was sent. Read it with the "
                    "same options as then, such as --encoding and --map, or its lines would be paid again"
                )
            shared = await self._find_paid(own & theirs)
            if not shared or (is_resumed and len(await self._find_paid(own - theirs)) == len(own - theirs)):
                continue
            if gone := await self._find_paid(theirs - own):
                raise self._partial_error(file, shared, gone.values())

    async def describe_unpaid(self, lines: Collection[int]) -> str:
        """Return a short list of those of these lines whose keys the run has not paid, or "" if there are none."""
        line_by_key = {key: line for line, key in self._keys_with_lines() if line in lines}
        paid = await self._find_paid(line_by_key)
        return _abridged([str(line) for key, line in line_by_key.items() if key not in paid])

    def _keys_with_lines(self) -> Iterator[tuple[int, bytes]]:
        lines = (line for batch in self._checked for line in batch.lines)
        return zip(lines, _cut(self._hashes, KEY_HASH_BYTES), strict=True)

    async def _find_paid(self, keys: Collection[bytes]) -> dict[bytes, str]:
        """Return the payee of each of these keys that the run has paid."""
        ids, ordered = KeyedIds(self._options.run), sorted(keys)
        payees = dict[bytes, str]()
        for first in range(0, len(ordered), ITEMS_PER_REQUEST):
            page = ordered[first : first + ITEMS_PER_REQUEST]
            records = await lookup_payments(self._register.client, list(map(ids.id_of_hash, page)))
            payees |= {key: record.credit_account for key, record in zip(page, records, strict=True) if record}
        return payees

    def _partial_error(self, other: TransferRecord, shared: Collection[bytes], gone: Collection[str]) -> ConfigError:
        paid_lines = [str(line) for line, key in self._keys_with_lines() if key in shared]
        return ConfigError(
            f"{self._options.path} has some paid keys of {other.metadata['file']} (line {_abridged(paid_lines)}), but "
            f"lacks others (paid to {_abridged(sorted(gone))}), so a key may have changed. Nothing was sent. Give the "
            "whole list, with each key as it was paid, or only the lines that are not paid yet. A second payment to "
            "somebody needs a key or a run of its own"
        )


def _cut(data: bytes, size: int) -> Iterator[bytes]:
    return (data[start : start + size] for start in range(0, len(data), size))


def _abridged(texts: Sequence[str]) -> str:
    more = f" and {len(texts) - _SHOWN_MAX:,} more" if len(texts) > _SHOWN_MAX else ""
    return ", ".join(texts[:_SHOWN_MAX]) + more
