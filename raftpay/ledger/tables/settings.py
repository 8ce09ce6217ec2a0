"""Settings: small values by key, which the cluster keeps for its own parts, such as the position of a relay.

They are replicated state, so they are in snapshots, digests and backups. A change leaves no row and no event, unless an
act carries it (acts.py). A key is `KIND/NAME`. The ledger does not read the values: service/ decides who may write
which kind. Since command version 5.

Remembers which value dates a replay had to drop, so that the repeat of such a transfer is still told EXISTS.

A row has no room for the date that its sender asked for. So one setting for each dropped date has the timestamps of the
first and the last transfer that lost it. Any transfer without a value date between those two matches that date, which
keeps the state small however many were moved. Since command version 6.
"""

from collections import Counter
from hashlib import blake2b
from typing import Final

from msgspec import msgpack

from raftpay.ledger.results import SettingResult
from raftpay.ledger.row import LedgerRow
from raftpay.ledger.types import SETTING_BYTES_MAX, SETTINGS_OF_KIND_MAX, SetSetting

_HASH_BYTES: Final = 32


class SettingsTable:
    """values: by key; none is empty. Change them only through the methods."""

    def __init__(self) -> None:
        self.values: dict[str, bytes] = {}
        # Each kind has its own limit, so that whoever may write one kind cannot crowd out another.
        self._counts: Counter[str] = Counter()
        # The XOR of the hashes of all pairs: a digest is taken each second, and must not read them all.
        self._hash = 0

    @property
    def digest(self) -> bytes:
        """Empty without settings, so that digests of older logs do not change."""
        return self._hash.to_bytes(_HASH_BYTES) if self.values else b""

    def change(self, asked: SetSetting) -> SettingResult:
        """Makes the change, or returns why not. A change that is sent again is done."""
        found = self.values.get(asked.key, b"")
        if found == asked.value:
            return SettingResult.DONE
        if asked.expected is not None and found != asked.expected:
            return SettingResult.CONFLICT
        is_full = not found and self._counts[_kind_of(asked.key)] >= SETTINGS_OF_KIND_MAX
        if is_full or len(asked.key) + len(asked.value) > SETTING_BYTES_MAX:
            return SettingResult.NO_ROOM
        self.put(asked.key, asked.value)
        return SettingResult.DONE

    def put(self, key: str, value: bytes) -> None:
        """Without checks. An empty value removes the key."""
        if found := self.values.pop(key, b""):
            self._count(key, found, -1)
        if value:
            self.values[key] = value
            self._count(key, value, 1)

    def _count(self, key: str, value: bytes, step: int) -> None:
        self._counts[_kind_of(key)] += step
        self._hash ^= int.from_bytes(blake2b(msgpack.encode((key, value)), digest_size=_HASH_BYTES).digest())


def _kind_of(key: str) -> str:
    return key.partition("/")[0]


def note_redated(settings: SettingsTable, row: LedgerRow, day: int) -> None:
    """Record that a replay has entered this row without its value date, which was that day."""
    first, _ = _span(settings, day) or (row.timestamp, 0)
    settings.put(_key(day), b"%d %d" % (first, row.timestamp))


def was_redated(settings: SettingsTable, row: LedgerRow, day: int) -> bool:
    span = _span(settings, day)
    return bool(span) and not row.value_date and span[0] <= row.timestamp <= span[1]


def _span(settings: SettingsTable, day: int) -> list[int]:
    return [int(timestamp) for timestamp in settings.values.get(_key(day), b"").split()]


def _key(day: int) -> str:
    return f"redated/{day}"
