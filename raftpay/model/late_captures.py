"""Marks and recognises a *late capture*: a lost one that came back as a plain transfer, because its hold had expired.

The ledger names the hold in the transfer's metadata. The keys are longer than a request's may be, so no caller can
forge them. A refund may inherit them, and is no capture.
"""

from typing import Final

from msgspec.structs import replace

from raftpay.model.flags import KEEP_REST, POST, REVERSAL
from raftpay.model.records import TransferRecord

_HOLD_KEY: Final = "raftpay.hold_that_expired_before_this_capture"
_KIND_KEY: Final = "raftpay.kind_of_capture_of_the_expired_hold"
# Searches for these two pairs find all late captures.
LATE_CAPTURE_PAIRS: Final = ({_KIND_KEY: "final"}, {_KIND_KEY: "partial"})


def marks_of(hold_id: str, flags: int) -> dict[str, str]:
    """Return the metadata that marks a late capture, which was sent with these flags."""
    return {_HOLD_KEY: hold_id, _KIND_KEY: "partial" if flags & KEEP_REST else "final"}


def without_marks(record: TransferRecord) -> TransferRecord:
    """Return a late capture as the capture that it stands for, and any other record without inherited marks."""
    if _HOLD_KEY not in record.metadata:
        return record
    metadata = dict(record.metadata)
    hold_id = metadata.pop(_HOLD_KEY)
    is_final = metadata.pop(_KIND_KEY) == "final"
    if record.flags & REVERSAL:
        return replace(record, metadata=metadata)
    flags = record.flags | (POST if is_final else POST | KEEP_REST)
    return replace(record, flags=flags, target_id=hold_id, metadata=metadata)
