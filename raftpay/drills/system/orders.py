"""What the drill's shop sends for an order, and what it then enters in its own books. Pure.

Each payment spends what an earlier one brought, so a recovery that changes their order gets one refused. The two that
are refused could be paid later, so a recovery that forgets a refusal gets one paid.
"""

import json
from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Final

from raftpay import money
from raftpay.drills.judge import SentPayment
from raftpay.payments.iso20022 import sample

CURRENCY: Final = "EUR"
# The name in the shop's token, which is limited to accounts that begin with it.
SHOP: Final = "shop"
# The name in its second token, which may force.
DISPUTES: Final = "disputes"
# An operator opens these, without limits.
FLOAT: Final = "shop:float"
FEES: Final = "shop:fees"
SUPPLIER: Final = "supplier"
ISO_PATH: Final = "/v1/iso20022"
_DAY: Final = "2024-02-29"


@dataclass(frozen=True, slots=True)
class ShopRequest:
    """One HTTP request. lines: the transfers that it makes; an ISO payment goes by its end-to-end id.

    moves: they move money, unlike a hold or a void. is_refused: the ledger must refuse it, now and for ever.
    by: whose token sends it. value_date: that its transfers must have, or "".
    """

    id: str
    method: str
    path: str
    body: str
    lines: tuple[SentPayment, ...] = ()
    moves: bool = True
    is_refused: bool = False
    by: str = SHOP
    value_date: str = ""


def order(name: str, price: int) -> Iterator[ShopRequest]:
    """All writes of an order. The last one ends its hold, and may be sent much later. price: in minor units."""
    wallet, seller = f"{SHOP}:{name}:wallet", f"{SHOP}:{name}:seller"

    def line(part: str, debit: str, credit: str, amount: int = price) -> SentPayment:
        return SentPayment(f"{name}-{part}", debit, credit, amount, CURRENCY)

    for account in (wallet, seller):
        yield _put("accounts", account, {"currency": CURRENCY, "overdraft_limit": "0"})
    yield replace(_transfer(line("fee", wallet, FEES)), lines=(), is_refused=True)
    yield replace(_message(line("early", wallet, SUPPLIER)), lines=(), is_refused=True)
    top_up = line("top-up", FLOAT, wallet, 6 * price)
    yield replace(_put("transfers", top_up.id, {**_leg(top_up), "value_date": _DAY}, top_up), value_date=_DAY)
    yield _transfer(line("fee-again", wallet, FEES))
    hold, part = line("hold", wallet, SUPPLIER), line("part", wallet, SUPPLIER, price + 1)
    yield replace(_put("holds", hold.id, {**_leg(hold), "flags": ["maker_only"]}, hold), moves=False)
    raised = _post(f"holds/{hold.id}/adjust", {"total": str(3 * price)}, line("raise", wallet, SUPPLIER))
    yield replace(raised, moves=False)
    yield _post(f"holds/{hold.id}/post", {"amount": str(part.amount), "flags": ["keep_rest"]}, part)
    legs = line("sale/0", wallet, seller), line("sale/1", wallet, FEES, 1 + price // 10)
    held = [{**_leg(leg), "flags": ["pending"]} for leg in legs]
    yield replace(_put("transactions", f"{name}-sale", {"legs": held}, *legs), moves=False)
    yield _post(
        f"transactions/{name}-sale/post", {}, *(leg._replace(id=f"{name}-sold/{at}") for at, leg in enumerate(legs))
    )
    yield _message(line("payout", seller, SUPPLIER))
    # The seller has nothing left, so only force gets the money back.
    dispute = f"transfers/{name}-sold%2F0/reverse"
    yield replace(_post(dispute, {"flags": ["forced", "take_rest"]}, line("chargeback", seller, wallet)), by=DISPUTES)
    yield _transfer(line("cover", FLOAT, seller, price + 1))
    closing = (line(f"close/{at}", seller, FEES, amount) for at, amount in enumerate((1, 0, 0)))
    yield replace(_post(f"accounts/{seller}/close", {"credit_account": FEES}, *closing), by=DISPUTES)
    if price % 4:
        yield _post(f"holds/{hold.id}/post", {"amount": str(price)}, line("capture", wallet, SUPPLIER))
    else:
        yield replace(_post(f"holds/{hold.id}/void", {}, line("void", wallet, SUPPLIER, 2 * price - 1)), moves=False)


@dataclass(frozen=True, slots=True, kw_only=True)
class InterruptedHolds:
    """The writes for holds that are changed at a primary which is cut off, and then ended at its standby."""

    before: list[ShopRequest]
    lost: list[ShopRequest]
    after: list[ShopRequest]
    # These return what the captures at the standby took beyond what the lost writes allow.
    refunds: list[ShopRequest]
    # By the id of each lost write, the list of `reconcile --apply --json` that must have it.
    outcomes: dict[str, str]


def interrupted_holds() -> InterruptedHolds:
    guest, total, lowered, part = f"{SHOP}:guest", 30_000, 10_000, 7_000
    # The lost capture comes back without a question only if nothing new is paid between its two accounts.
    payees = {"flight": FEES, "hotel": FEES, "car": SUPPLIER, "deposit": FEES}

    def change(hold: str, action: str, id_: str, amount: int = total, /, **body: object) -> ShopRequest:
        write = _post(f"holds/{hold}/{action}", body, SentPayment(id_, guest, payees[hold], amount, CURRENCY))
        return replace(write, moves=action == "post")

    def refund(capture: str, amount: int) -> ShopRequest:
        line = SentPayment(f"{capture}-refund", FEES, guest, amount, CURRENCY)
        return _post(f"transfers/{capture}/reverse", {"amount": str(amount)}, line)

    holds = [SentPayment(name, guest, payee, total, CURRENCY) for name, payee in payees.items()]
    lost = {
        change("flight", "void", "flight-cancelled"): "left",
        change("hotel", "adjust", "hotel-lowered", total=str(lowered)): "left",
        change("car", "post", "car-first-day", part, amount=str(part), flags=["keep_rest"]): "brought_back",
        change("deposit", "void", "deposit-cancelled"): "omitted",
    }
    return InterruptedHolds(
        before=[
            _put("accounts", guest, {"currency": CURRENCY, "overdraft_limit": "0"}),
            _transfer(SentPayment("guest-top-up", FLOAT, guest, len(holds) * total, CURRENCY)),
            *(replace(_put("holds", hold.id, _leg(hold), hold), moves=False) for hold in holds),
        ],
        lost=[*lost],
        after=[
            *(change(hold, "post", f"{hold}-captured") for hold in ("flight", "hotel")),
            *(change(hold, "void", f"{hold}-released") for hold in ("car", "deposit")),
        ],
        refunds=[refund("flight-captured", total), refund("hotel-captured", total - lowered)],
        outcomes={write.id: outcome for write, outcome in lost.items()},
    )


def _post(path: str, body: dict[str, object], *lines: SentPayment) -> ShopRequest:
    """Its key is the id of its transfer, or of the transaction whose legs these are."""
    return ShopRequest(lines[0].id.partition("/")[0], "POST", f"/v1/{path}", json.dumps(body), lines)


def _leg(line: SentPayment) -> dict[str, object]:
    return {"debit_account": line.debit_account, "credit_account": line.credit_account, "amount": str(line.amount)}


def _put(kind: str, name: str, body: dict[str, object], *lines: SentPayment) -> ShopRequest:
    return ShopRequest(name, "PUT", f"/v1/{kind}/{name}", json.dumps(body), lines)


def _transfer(line: SentPayment) -> ShopRequest:
    return _put("transfers", line.id, _leg(line), line)


def _message(line: SentPayment) -> ShopRequest:
    row = line.id, line.debit_account, line.credit_account, money.format(line.amount, CURRENCY), CURRENCY, "", "payout"
    return ShopRequest(line.id, "POST", ISO_PATH, "".join(sample.pain001_pieces(line.id, lambda: iter([row]))), (line,))
