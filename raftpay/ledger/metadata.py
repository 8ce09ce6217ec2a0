"""Metadata: a small map of strings, and the one text in which it is stored.

The text is a JSON object without whitespace, with its keys sorted, or "" for no pairs. Equal maps have equal texts, so
rows are compared and hashed by it, and SQL reads it as JSON. It must never change. native/applying_metadata.pxi writes
the same.
"""

from collections.abc import Mapping
from typing import Final

import msgspec

from raftpay.ledger.types import (
    METADATA_BYTES_MAX,
    METADATA_KEY_LENGTH_MAX,
    METADATA_PAIRS_MAX,
    METADATA_VALUE_LENGTH_MAX,
)

_encode: Final = msgspec.json.Encoder(order="sorted").encode
_decode: Final = msgspec.json.Decoder(dict[str, str]).decode


def encode_metadata(pairs: Mapping[str, str] | None) -> str:
    return _encode(pairs).decode() if pairs else ""


def decode_metadata(text: str) -> dict[str, str]:
    return _decode(text) if text else {}


def is_valid_metadata(pairs: Mapping[str, str] | None) -> bool:
    """Whether the pairs are within the limits."""
    return not pairs or (
        len(pairs) <= METADATA_PAIRS_MAX
        and "" not in pairs
        and max(map(len, pairs)) <= METADATA_KEY_LENGTH_MAX
        and max(map(len, pairs.values())) <= METADATA_VALUE_LENGTH_MAX
        and len(_encode(pairs)) <= METADATA_BYTES_MAX
    )
