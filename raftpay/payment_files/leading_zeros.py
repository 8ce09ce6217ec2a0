"""Stops a file whose ids a spreadsheet has changed, for example from 000101 to 101 or 101.0.

The ledger would take such an id for a new one, and pay the line again. So intake.py has a sample of the ids
looked up in their other spellings, before a file whose ids are numbers is sent.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import Final, NamedTuple

from raftpay.client import AsyncClient
from raftpay.errors import ConfigError
from raftpay.ledger import Transfer
from raftpay.payment_files.confirmation import named_runs
from raftpay.payment_files.fingerprints import Sketch
from raftpay.payment_files.lines import LineBatch
from raftpay.payment_files.register import FileRegister, FileRun, before_payments, moment
from raftpay.payment_files.submitter import is_same_payment

# This many lines from the start of the file are tested, because people often pay those first as a trial. Up to as many
# are tested from the rest of the file.
_LINES_MAX: Final = 100
# Each tested id is padded with zeros to every width up to this.
_WIDTH_MAX: Final = 24


class _Suspect(NamedTuple):
    """A line, and another spelling of its id under which it may have been paid."""

    line: int
    payment: Transfer
    other_id: str


def is_number(payment_id: str) -> bool:
    """Return whether an id consists of digits, perhaps followed by ".0"."""
    return payment_id.removesuffix(".0").isdigit()


async def check_leading_zeros(
    batches: Iterable[LineBatch], unfinished: Sequence[FileRun], client: AsyncClient, register: FileRegister, name: str
) -> None:
    """Raise ConfigError if a line was already paid under its id with other leading zeros, or without its ".0".

    `unfinished` has the runs (the ledger's records of paying a file) that still have unanswered lines. Their lines
    count as paid, since they may be sent at any moment. `name` is the file's path, for the message.
    """
    sample, numbered_count = _sample_of(batches)
    suspects = [_Suspect(line, payment, other) for line, payment in sample for other in _other_spellings(payment.id)]
    if not suspects:
        return
    # For each other spelling under which the same payment exists, what to say about it.
    findings = await _find_in_runs({suspect.other_id: suspect.payment for suspect in suspects}, unfinished, register)
    findings |= await _find_in_ledger(suspects, client)
    repeats = [suspect for suspect in suspects if suspect.other_id in findings]
    if not repeats:
        return
    first = repeats[0]
    lines = ", ".join(dict.fromkeys(str(repeat.line) for repeat in repeats))
    untested = ""
    if len(sample) < numbered_count:
        untested = f" Only {len(sample):,} of {numbered_count:,} such ids were looked up."
    raise ConfigError(
        f"{name}, line {first.line} has the id {first.payment.id}, and the same payment {findings[first.other_id]}. "
        "A spreadsheet may have changed its zeros. Lines found to be paid in that way: "
        f"{lines}.{untested} Nothing was sent. Use the file with its original ids. Only if all of these are new "
        "payments: --run NAME pays them, and every other line whose id is new, even if it was paid under another id"
    )


def _sample_of(batches: Iterable[LineBatch]) -> tuple[list[tuple[int, Transfer]], int]:
    """Return the lines to test, each with its number, and the count of all lines whose ids are numbers."""
    first = list[tuple[int, Transfer]]()
    later = list[tuple[int, Transfer]]()
    step = 1
    count = 0
    for batch in batches:
        for line, payment in zip(batch.lines, batch.events, strict=True):
            if not (is_number(payment.id) and isinstance(payment, Transfer)):
                continue
            if count < _LINES_MAX:
                first.append((line, payment))
            elif count % step == 0:
                later.append((line, payment))
            if len(later) > _LINES_MAX:
                # Keep the sample evenly spread, although the file's length is not known yet.
                later = later[::2]
                step *= 2
            count += 1
    return first + later, count


def _other_spellings(payment_id: str) -> list[str]:
    """Return the same number with other leading zeros. For "0101", those are "101", "00101", "000101" and so on."""
    number = str(int(payment_id.removesuffix(".0")))
    spellings = (number.zfill(width) for width in range(len(number), _WIDTH_MAX + 1))
    return [spelling for spelling in spellings if spelling != payment_id]


async def _find_in_runs(
    payments: Mapping[str, Transfer], runs: Sequence[FileRun], register: FileRegister
) -> dict[str, str]:
    """Return a phrase for each id of `payments` that one of the runs has for the same payer, payee and amount.

    The runs' lines may not be in the ledger yet, so they are compared by the checksums that each run has stored.
    """
    findings = {}
    for run in runs:
        sketch = await register.sketch(run) or Sketch()
        checksums = iter(sketch.keys)
        async for ids in register.ids(run):
            for other_id, checksum in zip(ids, checksums, strict=False):
                if other_id in payments and checksum in Sketch().add([payments[other_id]]).keys:
                    findings[other_id] = f"has the id {other_id} in {named_runs([run])}"
    return findings


async def _find_in_ledger(suspects: Sequence[_Suspect], client: AsyncClient) -> dict[str, str]:
    """Return a phrase for each other spelling under which the ledger has the same payer, payee and amount."""
    # If the lookup fails, `before_payments` makes the error say that nothing was sent.
    with before_payments():
        records = await client.lookup_transfers([suspect.other_id for suspect in suspects])
    findings = {}
    for suspect, paid in zip(suspects, records, strict=True):
        if paid and is_same_payment(paid, suspect.payment):
            findings[suspect.other_id] = f"was made with the id {suspect.other_id} at {moment(paid.timestamp)}"
    return findings
