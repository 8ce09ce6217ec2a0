"""Decides whether each payment of a pain.001 is new, was paid before, or is doubtful. Only a new one is sent.

A payment is compared with those of other messages that have its accounts and amount, and a date at most NEAR_DAYS from
its own. `values.own_id` says whether an EndToEndId is a payment's *own*.

| the payment has | the earlier one has | answer |
| --- | --- | --- |
| its own id | another id | new |
| its own id | that id, text and date, is the only such payment, and was not returned | paid before (DUPL) |
| its own id | that id | doubtful |
| no id of its own, and a text that others in its message have too | that date | doubtful |
| no id of its own | a text with other numbers, such as those of another invoice | new |
| no id of its own | any other text | doubtful |

The id of a payment that is held back stays unused, so that the sender can still declare a doubtful one as owed.
"""

import asyncio
import re
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Iterable, Iterator, Sequence
from itertools import chain, islice
from typing import Final, cast

from msgspec.structs import replace

from raftpay.client import AsyncClient, ReadOptions
from raftpay.model import Transfer, TransferRecord
from raftpay.payment_files.iso20022.claims import claim_id, claim_key, occurrence_key, rejection_id
from raftpay.payment_files.iso20022.earlier_payments import EarlierPayment, day_number, find_earlier, movement
from raftpay.payment_files.iso20022.message import IsoMessage
from raftpay.payment_files.iso20022.submission import EXPIRED, MessageRecord
from raftpay.payment_files.iso20022.values import DAY, END_TO_END_ID, GENERIC_ID, REFERENCE_CONTINUED, own_id
from raftpay.payment_files.iso20022.xml_parser import ORDER
from raftpay.payment_files.lines import LineBatch, Rejection
from raftpay.payment_files.register import DAY_NS, moment
from raftpay.support.shell import shell_quote

# A correction may come after a long weekend, while weekly wages may come a day early.
NEAR_DAYS: Final = 5


def _text(payment: Transfer | TransferRecord) -> str:
    return payment.reference + (payment.metadata or {}).get(REFERENCE_CONTINUED, "")


def _numbers(text: str) -> tuple[int, ...]:
    return tuple(map(int, re.findall(r"\d+", text)))


class _Resemblances:
    """Finds the earlier payment that a payment resembles most.

    From `since_day` on, any date is near. `texts` counts the hashes of the texts in the message.
    """

    def __init__(self, earlier_payments: Iterable[EarlierPayment], since_day: int | None, texts: Counter[int]) -> None:
        self._since_day = since_day
        self._texts = texts
        self._index = defaultdict[tuple[object, ...], list[EarlierPayment]](list)
        # For payments that are equal within their message, the resemblances that none of them has taken yet.
        self._remaining = dict[tuple[object, ...], Iterator[EarlierPayment]]()
        for earlier in earlier_payments:
            moved, text = movement(earlier.record), _text(earlier.record)
            numbers = _numbers(text)
            keys = [("id", earlier.record.metadata.get(END_TO_END_ID)), ("text", text), ("numbers", numbers)]
            keys += [("first numbers", numbers[:end]) for end in range(len(numbers))]
            for key in keys:
                self._index[moved, *key].append(earlier)

    def find(self, payment: Transfer, day: int) -> list[EarlierPayment]:
        """Return the closest resemblance first. Without its own id, a payment gets at most one."""
        if not self._index:
            return []
        moved, text = movement(payment), _text(payment)
        if end_to_end_id := own_id(payment):
            same_id = [each for each in self._index.get((moved, "id", end_to_end_id), ()) if self._is_near(each, day)]
            if not any(GENERIC_ID in each.record.metadata for each in same_id):
                return sorted(same_id, key=lambda each: (_text(each.record) != text, abs(each.last_day - day)))
        # Each earlier payment accounts for only one of several equal payments.
        remaining = self._remaining.setdefault((moved, text, day), self._by_text(moved, text, day))
        return [*islice(remaining, 1)]

    def _by_text(self, moved: object, text: str, day: int) -> Iterator[EarlierPayment]:
        numbers = _numbers(text)
        # A text that only adds numbers, as "wages 12, version 2" does to "wages 12", may still mean the same payment.
        keys = [("first numbers", numbers), *(("numbers", numbers[:end]) for end in range(len(numbers) + 1))]
        others: Iterable[EarlierPayment] = (each for key in keys for each in self._index.get((moved, *key), ()))
        if self._texts[hash(text)] > 1:
            # The numbers in the text of a whole list, such as "payroll run 42", may count its exports.
            numbered = self._index.get((moved, "first numbers", ()), ())
            others = chain(others, (each for each in numbered if each.first_day <= day <= each.last_day))
        same = sorted(self._index.get((moved, "text", text), ()), key=lambda each: abs(each.last_day - day))
        closest_first = chain(same, (each for each in others if _text(each.record) != text))
        yield from (each for each in closest_first if self._is_near(each, day))

    def _is_near(self, earlier: EarlierPayment, day: int) -> bool:
        is_since = self._since_day is not None and earlier.record.timestamp // DAY_NS >= self._since_day - NEAR_DAYS
        return is_since or earlier.first_day - NEAR_DAYS <= day <= earlier.last_day + NEAR_DAYS


class _Judge:
    """Judges the batches of one message, in their order."""

    def __init__(
        self,
        client: AsyncClient,
        message: IsoMessage,
        found: list[EarlierPayment],
        others: _Resemblances,
        how: ReadOptions,
    ) -> None:
        self._client = client
        self._message = message
        self._how = how
        self._paid_ids = {each.record.id for each in found}
        self._movements = {movement(each.record) for each in found}
        self._resemblances = others

    async def judge(self, batch: LineBatch, payments: Sequence[Transfer]) -> LineBatch:
        """Return the batch with a rejection in place of each payment that is held back."""
        suspects = [each for each in payments if movement(each) in self._movements and each.id not in self._paid_ids]
        alike = {each.id: self._resemblances.find(each, day_number((each.metadata or {})[DAY])) for each in suspects}
        ids = [id_ for each in suspects for id_ in _evidence_ids(each, alike[each.id])]
        records = dict(zip(ids, await self._client.lookup_transfers(ids, **self._how), strict=True))
        refusals = dict(zip(alike, await self._client.lookup_refusals(list(alike), **self._how), strict=True))
        judged = LineBatch(batch.number, rejections=batch.rejections, position=batch.position)
        for number, payment in zip(batch.lines, payments, strict=True):
            # A payment that the ledger has refused keeps that reason. An old message has spent the ids of duplicates.
            if (earlier := alike.get(payment.id)) and refusals[payment.id] in (0, EXPIRED):
                is_certain = _is_certain(payment, earlier, records)
                if is_certain or number not in self._message.owed:
                    judged.rejections.append(_rejection(number, payment.id, earlier[0], is_certain=is_certain))
                    continue
            if payment.id in self._paid_ids or payment.id in alike:
                # A claim that a known payment holds has done its job, and must not stop this payment.
                claims = () if payment.id in self._paid_ids else payment.target_id.split()
                free = [id_ for id_ in claims if not ((claim := records[id_]) and claim.reference in self._paid_ids)]
                payment = replace(payment, target_id=" ".join(free))
            judged.items.append(payment)
            judged.lines.append(number)
        judged.rejections.sort()
        return judged


def _evidence_ids(payment: Transfer, earlier: list[EarlierPayment]) -> list[str]:
    """Return the ids of the payment's claims, and of whatever else `_is_certain` reads."""
    more = [earlier[0].record.id, rejection_id(payment, own_id(payment))] if earlier and own_id(payment) else []
    return [*payment.target_id.split(), *more]


def _is_certain(payment: Transfer, earlier: list[EarlierPayment], records: dict[str, TransferRecord | None]) -> bool:
    if len(earlier) > 1 or not own_id(payment) or not own_id(earlier[0].record):
        return False
    claim, paid, rejected = (records[id_] for id_ in _evidence_ids(payment, earlier))
    # The claim proves the date. If an equal payment for another date was rejected, this may be that one, sent again.
    is_resent = rejected is not None and rejected.reference != (payment.metadata or {})[DAY]
    if not (claim and paid) or is_resent:
        return False
    return claim.reference == paid.id and _text(paid) == _text(payment) and not paid.refunded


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
    """Yield a message's batches with only the payments that are to be sent. It iterates over `batches` twice."""
    if message.layout.kind != ORDER:
        for batch in batches:
            yield batch
        return
    how = ReadOptions(read="linearizable", deadline_s=deadline_s)
    since_day = record.other_dates_at // DAY_NS if record.other_dates_at else None
    first_day = min(day_number(message.first_day), since_day or message.clock.time // DAY_NS)
    texts = Counter[int]()

    def count_texts() -> Iterator[Transfer]:
        for payment in chain.from_iterable(_payments_of(batch, message) for batch in batches):
            texts[hash(_text(payment))] += 1
            yield payment

    # No time zone reaches a date more than a day before UTC does.
    found = await find_earlier(client, count_texts(), first_day - NEAR_DAYS - 1, how)
    others = (each for each in found if not each.record.id.startswith(f"{message.record_ids[0]}:"))
    judge = _Judge(client, message, found, _Resemblances(others, since_day, texts), how)
    occurrences = Counter[str]()
    for batch in batches:
        yield await judge.judge(batch, [_with_text_claim(each, occurrences) for each in _payments_of(batch, message)])
        await asyncio.sleep(0)


def _payments_of(batch: LineBatch, message: IsoMessage) -> list[Transfer]:
    """Return the batch's payments. Only the whole message shows whether they all share one EndToEndId."""
    payments = cast("list[Transfer]", batch.items)
    if not message.has_shared_id:
        return payments
    return [replace(payment, metadata=(payment.metadata or {}) | {GENERIC_ID: "true"}) for payment in payments]


def _with_text_claim(payment: Transfer, occurrences: Counter[str]) -> Transfer:
    """Add a claim by the text if the payment's first claim is by a generic id, which another export may change."""
    metadata = payment.metadata or {}
    if GENERIC_ID not in metadata:
        return payment
    key = claim_key(payment, f"\0{payment.reference}", metadata[DAY])
    occurrences[payment.debit_account + key] += 1
    claim = claim_id(payment, occurrence_key(key, occurrences[payment.debit_account + key]))
    return replace(payment, target_id=f"{payment.target_id} {claim}")
