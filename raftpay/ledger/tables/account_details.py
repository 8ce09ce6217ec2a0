"""The reference and the metadata that each account was opened with. They never change, and no transfer needs them."""

from raftpay.ledger.row import new_texts
from raftpay.ledger.tables.account_columns import LONG_ACCOUNTS, count_bytes, reserve_pages, texts_between


class AccountDetails:
    """Stores each account's reference and encoded first metadata, by account number. Any thread may read them."""

    __slots__ = ("_metadata", "_references")

    def __init__(self) -> None:
        self._references, self._metadata = new_texts(), new_texts()

    def __len__(self) -> int:
        return len(self._references)

    def reference(self, row: int) -> str:
        return self._references[row]

    def metadata(self, row: int) -> str:
        return self._metadata[row]

    def references_between(self, first: int, last: int) -> list[str]:
        return texts_between(self._references, first, last)

    def metadata_between(self, first: int, last: int) -> list[str]:
        return texts_between(self._metadata, first, last)

    def metadata_bytes(self, first: int, last: int) -> int:
        """Return the size of the metadata of the accounts [first, last) as UTF-8."""
        return count_bytes(self._metadata, first, last)

    def append(self, reference: str, metadata: str) -> None:
        self._references.append(reference)
        self._metadata.append(metadata)
        if len(self._references) == LONG_ACCOUNTS:
            reserve_pages((self._references, self._metadata))

    def extend(self, references: list[str], metadata: list[str]) -> None:
        """Append the details of several accounts. Raises ValueError if the two columns differ in length."""
        if len(references) != len(metadata):
            raise ValueError(f"found {len(references)} references, but the metadata of {len(metadata)} accounts")
        if len(self) < LONG_ACCOUNTS <= len(self) + len(references):
            reserve_pages((self._references, self._metadata))
        self._references.extend(references)
        self._metadata.extend(metadata)

    def pop(self) -> None:
        """Remove the details of the newest account, whose linked chain has failed."""
        self._references.pop()
        self._metadata.pop()
