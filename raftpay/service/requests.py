"""Checks requests once, when they arrive, and splices them into commands for the log.

A log entry is one version byte and a msgpack `Command`. The leader checks the events of a request (`check_…`), keeps
their bytes as received, and splices them into a command (`build_command`) without encoding them again. Committed
commands are decoded and applied in replica/machine.py.
"""

import re
from collections.abc import Callable, Sequence
from typing import Final

import msgspec

from raftpay.errors import ProtocolError
from raftpay.ledger.logged import scan_transfers
from raftpay.ledger.types import (
    COMMAND_VERSION,
    CURRENCY_LENGTH_MAX,
    ID_LENGTH_MAX,
    REFERENCE_LENGTH_MAX,
    Account,
    Act,
    Operate,
    Transfer,
)

# Events that are no longer than this on average are not examined further: their texts can do no harm.
_SHORT_EVENT_BYTES: Final = 256
_TEXT_LENGTHS: Final = {
    "id": ID_LENGTH_MAX,
    "debit_account": ID_LENGTH_MAX,
    "credit_account": ID_LENGTH_MAX,
    "target_id": ID_LENGTH_MAX,
    "currency": CURRENCY_LENGTH_MAX,
    "reference": REFERENCE_LENGTH_MAX,
}

Buffer = bytes | memoryview


class _StrictAccount(Account, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """An account as accepted from clients: an unknown field is an error.

    If it got into the log, today's nodes would ignore the field, and a later release that knows it would replay another
    history than the one that clients were told.
    """


class _StrictTransfer(Transfer, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """A transfer as accepted from clients, for the same reason."""


_accounts_decoder: Final = msgspec.msgpack.Decoder(list[_StrictAccount])
_transfers_decoder: Final = msgspec.msgpack.Decoder(list[_StrictTransfer])
_raw_list_decoder: Final = msgspec.msgpack.Decoder(list[msgspec.Raw])
_string_decoder: Final = msgspec.msgpack.Decoder(str)
_encoder: Final = msgspec.msgpack.Encoder()

# msgspec's errors look like this: "Expected `int | null`, got `float` - at `$[0][3]`".
_COMPLAINT: Final = re.compile(r"(?P<what>.*?)(?: - at `\$(?P<path>[^`]*)`)?", re.DOTALL)
_PATH: Final = re.compile(r"\[(\d+)\](?:\[(\d+)\])?")


class CheckedRequest(msgspec.Struct, frozen=True, gc=False):
    """A request in the form that applying relies on.

    encoded: the msgpack of a `Request`, size_bytes long, ready to be spliced into a command.
    event_count: how many timestamps it uses, at least 1.
    after: as in operations.NewTransfers. It is not logged.
    encoded_at: if given, it makes the bytes that are logged instead of `encoded`, from the time of their first event.
    """

    encoded: msgspec.Raw
    size_bytes: int
    event_count: int
    after: int | None = None
    encoded_at: Callable[[int], msgspec.Raw] | None = None


def check_create_accounts(events: Buffer) -> CheckedRequest:
    """Check a batch of accounts, a msgpack array. Raises ProtocolError naming the event and the field."""
    try:
        accounts = _accounts_decoder.decode(events)
    except (ValueError, RecursionError) as error:  # ValueError: msgspec's errors and UnicodeDecodeError
        raise ProtocolError(_explain(error, events, Account)) from error
    return _checked(b"\x92\x01" + _cut(events, accounts), len(accounts))


def check_create_transfers(events: Buffer) -> CheckedRequest:
    """Check a batch of transfers, a msgpack array. Raises ProtocolError naming the event and the field."""
    if count := scan_transfers(events)[0]:
        return _checked(b"\x92\x02" + events, count)
    try:
        transfers = _transfers_decoder.decode(events)
    except (ValueError, RecursionError) as error:  # ValueError: msgspec's errors and UnicodeDecodeError
        raise ProtocolError(_explain(error, events, Transfer)) from error
    return _checked(b"\x92\x02" + _cut(events, transfers), len(transfers))


def check_act(act: Operate | Act) -> CheckedRequest:
    """Encode an act for the log."""
    return _checked(_encoder.encode(act), 1)


def _cut(events: Buffer, decoded: Sequence[Account | Transfer]) -> Buffer:
    """The same events with overlong texts cut to one character above the limit, to keep the log small.

    The ledger gives the same result for what is left: it is just as invalid, and just as different from everything that
    exists.
    """
    if len(events) <= _SHORT_EVENT_BYTES * len(decoded):
        return events
    return _encoder.encode([_with_cut_texts(event) for event in decoded])


def _with_cut_texts(event: Account | Transfer) -> Account | Transfer:
    too_long = {
        name: text[: length + 1]
        for name, length in _TEXT_LENGTHS.items()
        if len(text := getattr(event, name, "")) > length + 1
    }
    return msgspec.structs.replace(event, **too_long) if too_long else event


def build_command(time: int, requests: list[CheckedRequest], *, version: int = COMMAND_VERSION) -> bytes:
    """The payload of a log entry that requests these, in order, at that time. Without requests it is a sweep.

    version: the newest that every member can apply.
    """
    encoded, first = [], time
    for request in requests:
        encoded.append(request.encoded if request.encoded_at is None else request.encoded_at(first))
        first += request.event_count
    return bytes((version,)) + _encoder.encode((time, encoded))


def word_complaint(error: Exception) -> tuple[str, str]:
    """Where msgspec found an error, as a path such as "[0][3]" ("" for the whole), and what it is, in our words."""
    if not isinstance(error, msgspec.ValidationError):
        return "", f"not msgpack ({error})"
    complaint = _COMPLAINT.fullmatch(str(error))
    assert complaint is not None, "the pattern matches any text"
    what = complaint["what"].replace("`", "").replace(", got None", ", got null")
    what = what.replace(", got ", ", found ").replace(" | ", " or ")
    return complaint["path"] or "", what[:1].lower() + what[1:]


def _checked(encoded: bytes, event_count: int) -> CheckedRequest:
    if event_count == 0:
        raise ProtocolError("events: found none, expected at least one")
    return CheckedRequest(msgspec.Raw(encoded), len(encoded), event_count)


def _explain(error: Exception, events: Buffer, kind: type[Account | Transfer]) -> str:
    """Describe msgspec's error in a batch to the client."""
    if not isinstance(error, msgspec.ValidationError) and (place_of_text := _place_of_bad_text(events, kind)):
        return f"{place_of_text}: the text is not UTF-8"
    path, what = word_complaint(error)
    place = _PATH.fullmatch(path)
    if place is None:
        return f"events: {what}"
    field = "" if place[2] is None else f".{kind.__struct_fields__[int(place[2])]}"
    return f"events[{place[1]}]{field}: {what}"


def _place_of_bad_text(events: Buffer, kind: type[Account | Transfer]) -> str:
    """Find the field whose bytes are not UTF-8, which msgspec does not name; "" if there is none."""
    try:
        fields = [_raw_list_decoder.decode(event) for event in _raw_list_decoder.decode(events)]
    except (ValueError, RecursionError):
        return ""  # not msgpack at all
    for number, event in enumerate(fields):
        for name, field in zip(kind.__struct_fields__, event, strict=False):
            try:
                _string_decoder.decode(field)
            except msgspec.ValidationError:
                continue  # a number
            except ValueError:  # msgspec before 0.23 raises UnicodeDecodeError, later ones their own DecodeError
                return f"events[{number}].{name}"
    return ""
