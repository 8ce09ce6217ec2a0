"""Decides whether each payment of a pain.001 is new, was paid before, or is doubtful. Only a new one is sent.

A payment is compared with those of other messages that have its accounts and amount, and a date at most NEAR_DAYS from
its own. `values.own_id` says whether an EndToEndId is a payment's *own*.

| the payment has | the earlier one has | answer |
| --- | --- | --- |
| its own id | another id | new |
| its own id | that id, text, date and details, is the only such payment, and was not returned | paid before (DUPL) |
| its own id | that id | doubtful |
| no id of its own, and was rejected after each of them was made | another text | new |
| no id of its own | a text with other numbers, and either another date or a repeat in this message | new |
| no id of its own | anything else | doubtful |

The id of a payment that is held back stays unused, so that the sender can still declare a doubtful one as owed.
"""

import asyncio
import re
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Iterable, Iterator, Sequence, Set
from dataclasses import dataclass
from itertools import chain, islice
from typing import Final, cast

from msgspec.structs import replace

from raftpay.client import AsyncClient, ReadOptions
from raftpay.model import Transfer, TransferRecord
from raftpay.payment_files.iso20022.claims import claim_id, claim_key, occurrence_key, rejection_key
from raftpay.payment_files.iso20022.earlier_payments import EarlierPayment, day_number, find_earlier, movement
from raftpay.payment_files.iso20022.message import IsoMessage
from raftpay.payment_files.iso20022.submission import EXPIRED, MessageRecord
from raftpay.payment_files.iso20022.values import DAY, DETAILS, END_TO_END_ID, GENERIC_ID, full_text, own_id
from raftpay.payment_files.iso20022.xml_parser import ORDER
from raftpay.payment_files.lines import LineBatch, Rejection
from raftpay.payment_files.options import due_clock
from raftpay.payment_files.register import DAY_NS, moment
from raftpay.support.shell import shell_quote

# A correction may come after a long weekend, while weekly wages may come a day early.
NEAR_DAYS: Final = 5


def _numbers(text: str) -> tuple[int, ...]:
    return tuple(map(int, re.findall(r"\d+", text)))


class _Resemblances:
    """Finds the closest resemblance among `others`, which are newest first. From `since_day` on, any date is near."""

    def __init__(self, others: list[EarlierPayment], unpaid: Iterable[Transfer], since_day: int | None) -> None:
        self._since_day = since_day
        self._latest = {movement(each.record): each.record.timestamp for each in reversed(others)}
        self._index = defaultdict[tuple[object, ...], list[EarlierPayment]](list)
        # For payments that are equal within their message, the resemblances that none of them has taken yet.
        self._remaining = dict[tuple[object, ...], Iterator[EarlierPayment]]()
        suspects = (each for each in unpaid if movement(each) in self._latest and not own_id(each))
        repeats = Counter((movement(each), full_text(each), (each.metadata or {}).get(DAY)) for each in suspects)
        for earlier in others:
            moved, text, day = movement(earlier.record), full_text(earlier.record), earlier.record.metadata.get(DAY)
            numbers = _numbers(text)
            keys = [("id", earlier.record.metadata.get(END_TO_END_ID)), ("text", text), ("numbers", numbers)]
            keys += [("first numbers", numbers[:end]) for end in range(len(numbers))]
            # If the message repeats a payment with its text and date, no other line corrects that one's numbers.
            repeats[moved, text, day] -= 1
            if numbers and repeats[moved, text, day] < 0:
                keys.append(("not repeated", None))
            for key in keys:
                self._index[moved, *key].append(earlier)

    def find(self, payment: Transfer, day: int) -> list[EarlierPayment]:
        """Return the closest resemblance first. Without its own id, a payment gets at most one."""
        moved, text = movement(payment), full_text(payment)
        if end_to_end_id := own_id(payment):
            same_id = [each for each in self._index.get((moved, "id", end_to_end_id), ()) if self._is_near(each, day)]
            if not any(GENERIC_ID in each.record.metadata for each in same_id):
                return sorted(same_id, key=lambda each: (full_text(each.record) != text, abs(each.last_day - day)))
        # Each earlier payment accounts for only one of several equal payments.
        remaining = self._remaining.setdefault((moved, text, day), self._by_text(moved, text, day))
        return [*islice(remaining, 1)]

    def are_before(self, payment: Transfer, record: TransferRecord) -> bool:
        """Return whether all earlier payments with these accounts and this amount were made before the record."""
        return self._latest[movement(payment)] < record.timestamp

    def _by_text(self, moved: object, text: str, day: int) -> Iterator[EarlierPayment]:
        numbers = _numbers(text)
        # A text that only adds numbers, as "wages 12, version 2" does to "wages 12", may still mean the same payment.
        keys = [("first numbers", numbers), *(("numbers", numbers[:end]) for end in range(len(numbers) + 1))]
        alike = (each for key in keys for each in self._index.get((moved, *key), ()))
        # On the same date, other numbers may be a corrected typo, or count the exports, as in "payroll run 42".
        numbered = self._index.get((moved, "not repeated", None), ())
        others = chain(alike, (each for each in numbered if each.first_day <= day <= each.last_day))
        same = sorted(self._index.get((moved, "text", text), ()), key=lambda each: abs(each.last_day - day))
        closest_first = chain(same, (each for each in others if full_text(each.record) != text))
        yield from (each for each in closest_first if self._is_near(each, day))

    def _is_near(self, earlier: EarlierPayment, day: int) -> bool:
        is_since = self._since_day is not None and earlier.record.timestamp // DAY_NS >= self._since_day - NEAR_DAYS
        return is_since or earlier.first_day - NEAR_DAYS <= day <= earlier.last_day + NEAR_DAYS


@dataclass(frozen=True, slots=True)
class _Judge:
    """Judges the batches of one message, in their order. The ids and movements are those of all earlier payments."""

    client: AsyncClient
    message: IsoMessage
    paid_ids: set[str]
    movements: Set[object]
    resemblances: _Resemblances
    how: ReadOptions

    async def judge(self, batch: LineBatch, payments: Sequence[Transfer]) -> LineBatch:
        """Return the batch with a rejection in place of each payment that is held back."""
        suspects = [each for each in payments if movement(each) in self.movements and each.id not in self.paid_ids]
        alike = {each.id: self.resemblances.find(each, day_number((each.metadata or {})[DAY])) for each in suspects}
        ids = [id_ for each in suspects for id_ in _evidence_ids(each, alike[each.id])]
        records = dict(zip(ids, await self.client.lookup_transfers(ids, **self.how), strict=True))
        refusals = dict(zip(alike, await self.client.lookup_refusals(list(alike), **self.how), strict=True))
        judged = LineBatch(batch.number, rejections=batch.rejections, position=batch.position)
        for number, payment in zip(batch.lines, payments, strict=True):
            # A payment that the ledger has refused keeps that reason. An old message has spent the ids of duplicates.
            earlier = alike.get(payment.id)
            if earlier and refusals[payment.id] in (0, EXPIRED) and not self._is_resent(payment, earlier[0], records):
                is_certain = _is_certain(payment, earlier, records)
                if is_certain or number not in self.message.owed:
                    judged.rejections.append(_rejection(number, payment.id, earlier[0], is_certain=is_certain))
                    continue
            # A rejection that is recorded only now would seem to be later than the payment that may have replaced it.
            if payment.id in self.paid_ids or (earlier and refusals[payment.id] and not own_id(payment)):
                payment = replace(payment, target_id="")
            elif payment.id in alike:
                # A claim that a known payment holds has done its job, and must not stop this payment.
                rejection, *claims = payment.target_id.split()
                free = [id_ for id_ in claims if not ((claim := records[id_]) and claim.reference in self.paid_ids)]
                payment = replace(payment, target_id=" ".join([rejection, *free]))
            judged.items.append(payment)
            judged.lines.append(number)
        judged.rejections.sort()
        return judged

    def _is_resent(self, payment: Transfer, closest: EarlierPayment, records: dict[str, TransferRecord | None]) -> bool:
        """Return whether the ledger has rejected this very text, and no payment since can have taken its place."""
        rejected = records.get(_text_rejection_id(payment) if own_id(payment) else payment.target_id.split()[0])
        if rejected is None or full_text(closest.record) == full_text(payment):
            return False
        return self.resemblances.are_before(payment, rejected)


def _evidence_ids(payment: Transfer, earlier: list[EarlierPayment]) -> list[str]:
    """Return the ids of the payment's rejection and claims, and of what else `_is_resent` or `_is_certain` reads."""
    ids = payment.target_id.split()
    if earlier and own_id(payment):
        ids.append(earlier[0].record.id if own_id(earlier[0].record) else _text_rejection_id(payment))
    return ids


def _text_rejection_id(payment: Transfer) -> str:
    """Return the id under which the payment was rejected if it shared its EndToEndId with a whole message then."""
    return claim_id(payment, rejection_key(payment, ""))


def _is_certain(payment: Transfer, earlier: list[EarlierPayment], records: dict[str, TransferRecord | None]) -> bool:
    if len(earlier) > 1 or not own_id(payment) or not own_id(earlier[0].record):
        return False
    rejected, claim, *_, paid = (records[id_] for id_ in _evidence_ids(payment, earlier))
    metadata = payment.metadata or {}
    # If an equal payment for another date was rejected, this may be that one, sent again.
    is_resent = rejected is not None and rejected.reference != metadata[DAY]
    if not (claim and paid) or is_resent:
        return False
    # An old payment has no date, so only its claim proves that.
    is_same_day = claim.reference == paid.id and paid.metadata.get(DAY, metadata[DAY]) == metadata[DAY]
    is_same = full_text(paid) == full_text(payment) and paid.metadata.get(DETAILS) == metadata.get(DETAILS)
    return is_same_day and is_same and not paid.refunded


def _rejection(number: int, payment_id: str, earlier: EarlierPayment, *, is_certain: bool) -> Rejection:
    paid = earlier.record
    named = f"the payment {paid.id} of the MsgId {earlier.message_id}, made at {moment(paid.timestamp)}"
    if is_certain:
        advice = "Only if this is a further payment, send it with a new MsgId and a new EndToEndId"
        return Rejection(number, payment_id, "duplicate_payment", "DUPL", f"Paid before, by {named}. {advice}")
    reason = (
        f"Doubtful, and not paid. It may repeat {named} with the text {paid.reference!r}. Only if this one is owed "
        f"too, send this same message again with --owed {shell_quote(number)}, or over HTTP with ?owed={number}"
    )
    return Rejection(number, payment_id, "doubtful_payment", "NARR", reason)


async def screen(
    client: AsyncClient,
    message: IsoMessage,
    record: MessageRecord,
    batches: Iterable[LineBatch],
    deadline_s: float | None,
) -> AsyncIterator[LineBatch]:
    """Yield a message's batches with only the payments that are to be sent. It reads `batches` several times."""
    if message.layout.kind != ORDER:
        for batch in batches:
            yield batch
        return
    how = ReadOptions(read="linearizable", deadline_s=deadline_s)
    since_day = record.other_dates_at // DAY_NS if record.other_dates_at else None
    first_day = min(day_number(message.first_day), since_day or message.clock.time // DAY_NS)
    payments = chain.from_iterable(_payments_of(batch, message) for batch in batches)
    # No time zone reaches a date more than a day before UTC does.
    found = await find_earlier(client, payments, first_day - NEAR_DAYS - 1, how)
    others = [each for each in found if not each.record.id.startswith(f"{message.record_ids[0]}:")]
    paid_ids, movements = {each.record.id for each in found}, {movement(each.record) for each in found}
    unpaid = (each for batch in batches for each in _payments_of(batch, message) if each.id not in paid_ids)
    judge = _Judge(client, message, paid_ids, movements, _Resemblances(others, unpaid, since_day), how)
    occurrences, today = Counter[str](), str(due_clock(message.clock).now.date())
    for batch in batches:
        claiming = [_with_record_ids(each, today, occurrences) for each in _payments_of(batch, message)]
        yield await judge.judge(batch, claiming)
        await asyncio.sleep(0)


def _payments_of(batch: LineBatch, message: IsoMessage) -> list[Transfer]:
    """Return the batch's payments. Only the whole message shows whether they all share one EndToEndId."""
    payments = cast("list[Transfer]", batch.items)
    if not message.has_shared_id:
        return payments
    return [replace(payment, metadata=(payment.metadata or {}) | {GENERIC_ID: "true"}) for payment in payments]


def _with_record_ids(payment: Transfer, today: str, occurrences: Counter[str]) -> Transfer:
    """Add its rejection's id, and the claims that another export shares although its date or generic id differs."""
    day, end_to_end_id = (payment.metadata or {})[DAY], own_id(payment)
    days = [] if end_to_end_id else [day]
    if 0 < day_number(today) - day_number(day) <= NEAR_DAYS:
        days.append(today)
    claim_keys = (claim_key(payment, end_to_end_id or f"\0{payment.reference}", each) for each in days)
    ids = []
    for key in (rejection_key(payment, end_to_end_id), *claim_keys):
        if not end_to_end_id:
            # Each of several equal payments has its own records, so one rejection excuses only one of them.
            occurrences[payment.debit_account + key] += 1
            key = occurrence_key(key, occurrences[payment.debit_account + key])
        ids.append(claim_id(payment, key))
    rejection, *claims = ids
    return replace(payment, target_id=" ".join([rejection, payment.target_id, *claims]))
