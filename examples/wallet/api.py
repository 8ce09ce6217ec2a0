"""The wallet's routes. Each order commits together with its request to the ledger."""

from datetime import UTC, datetime, timedelta
from typing import Annotated, Any, Literal

from fastapi import FastAPI, HTTPException, Path, Query, Response
from pydantic import BaseModel, Field
from sqlalchemy.exc import IntegrityError
from sqlalchemy.ext.asyncio import AsyncSession

from raftpay import ActivityQuery, Rejected, Transaction, TransactionOutcome, to_datetime
from raftpay.outbox import Freeze, IdTaken, OutboxEntry, Request

from . import books
from .ledger import client, outbox, sessions, with_worker
from .models import Order

type Currency = Literal["EUR", "USD", "JPY"]
NAME = r"^[A-Za-z0-9_-]{1,40}$"
Name = Annotated[str, Path(pattern=NAME)]

app = FastAPI(lifespan=with_worker)


class Money(BaseModel):
    customer: str = Field(pattern=NAME)
    amount: int = Field(gt=0, lt=10**12)
    currency: Currency


class Payment(Money):
    payee: str = Field(pattern=NAME)


class Exchange(Money):
    target: Currency


class BankAnswer(BaseModel):
    answer: Literal["success", "failure", "return"]


class FreezeReason(BaseModel):
    reason: str = Field(pattern=r"^[ -~]{1,140}$")


@outbox.handler
async def settle(db: AsyncSession, entry: OutboxEntry) -> None:
    """Give the order the state that the entry's data names, or say why it has not reached that."""
    if not entry.data:
        return
    order = await db.get_one(Order, entry.data["order"])
    if entry.state == "done":
        order.state = entry.data["state"]
        return
    # Only the customer's own request can be declined. If a later step fails, a person must look.
    order.state = "declined" if entry.state == "declined" and entry.request.id == order.id else "review"
    order.reason = "daily_limit" if is_over_the_limit(entry) else entry.result


def is_over_the_limit(entry: OutboxEntry) -> bool:
    request, outcome = entry.request, entry.outcome
    if not (isinstance(request, Transaction) and isinstance(outcome, TransactionOutcome)) or outcome.leg is None:
        return False
    return request.legs[outcome.leg].code == books.Code.ALLOWANCE


async def add_step(db: AsyncSession, order: Order, request: Request, state: str) -> OutboxEntry:
    # A customer's requests keep their order, so none overtakes a top-up or a freeze.
    return await outbox.add(db, request, key=order.customer, then=settle, data={"order": order.id, "state": state})


async def outcome_of(order: Order, response: Response) -> dict[str, str]:
    await outbox.flush(order.customer)
    async with sessions() as db:
        order = await db.get_one(Order, order.id)
    response.status_code = {"waiting": 202, "declined": 409, "review": 500}.get(order.state, 200)
    return {"id": order.id, "state": order.state, "reason": order.reason}


async def place(order: Order, response: Response, *requests: Request) -> dict[str, str]:
    """Store the order with its requests, of which the last decides its state, and wait for the outcome."""
    try:
        async with sessions.begin() as db:
            db.add(order)
            await db.flush()
            for request in requests[:-1]:
                await outbox.add(db, request, key=order.customer)
            await add_step(db, order, requests[-1], "pending" if order.kind == "withdrawal" else "done")
    except IntegrityError:
        async with sessions() as db:
            first = await db.get_one(Order, order.id)
        if (first.kind, first.terms) != (order.kind, order.terms):
            raise HTTPException(422, "This id belongs to another order.") from None
    return await outcome_of(order, response)


def order_of(id_: str, kind: str, body: Money) -> Order:
    return Order(id=id_, customer=body.customer, kind=kind, terms=body.model_dump_json())


@app.put("/customers/{name}")
async def open_customer(name: Name, response: Response) -> dict[str, str]:
    order = Order(id=f"open:{name}", customer=name, kind="open", terms="")
    return await place(order, response, *books.customer_accounts(name))


@app.put("/top-ups/{id_}")
async def top_up(id_: Name, body: Money, response: Response) -> dict[str, str]:
    request = books.top_up(id_, body.customer, body.amount, body.currency)
    return await place(order_of(id_, "top_up", body), response, request)


@app.put("/payments/{id_}")
async def pay(id_: Name, body: Payment, response: Response) -> dict[str, str]:
    request = books.payment(id_, body.customer, body.payee, body.amount, body.currency)
    return await place(order_of(id_, "payment", body), response, request)


@app.put("/exchanges/{id_}")
async def exchange(id_: Name, body: Exchange, response: Response) -> dict[str, str]:
    request = books.exchange(id_, body.customer, body.amount, body.currency, body.target)
    return await place(order_of(id_, "exchange", body), response, request)


@app.put("/withdrawals/{id_}")
async def withdraw(id_: Name, body: Money, response: Response) -> dict[str, str]:
    request = books.withdrawal(id_, body.customer, body.amount, body.currency)
    return await place(order_of(id_, "withdrawal", body), response, request)


async def add_bank_steps(db: AsyncSession, order: Order, answer: str) -> OutboxEntry:
    """Return the step that decides the order's state."""
    if answer == "failure":
        failed = await add_step(db, order, books.withdrawal_failed(order.id), "failed")
        await outbox.add(db, books.allowance_back(order.id), needs=failed)
        return failed
    paid = await add_step(db, order, books.withdrawal_paid(order.id), "paid")
    return await add_step(db, order, books.withdrawal_returned(order.id), "returned") if answer == "return" else paid


@app.post("/withdrawals/{id_}/bank")
async def bank_answers(id_: Name, body: BankAnswer, response: Response) -> dict[str, str]:
    """The bank may repeat itself, and a return may overtake the success."""
    async with sessions.begin() as db:
        order = await db.get(Order, id_, with_for_update=True)
        if not order or order.kind != "withdrawal" or order.state == "declined":
            raise HTTPException(404, "No such withdrawal went to the bank.")
        if order.state == "waiting":
            raise HTTPException(503, "An earlier step of this withdrawal is not booked yet.")
        known_in = {"success": ["paid", "returned"], "failure": ["failed"], "return": ["returned"]}[body.answer]
        if order.state not in known_in:
            try:
                step = await add_bank_steps(db, order, body.answer)
            except IdTaken:  # The bank has reported both a success and a failure.
                order.state = "review"
            else:
                if step.state == "waiting":  # A step that was added before may have its outcome already.
                    order.state = "waiting"
    return await outcome_of(order, response)


@app.put("/customers/{name}/freeze", status_code=202)
async def freeze(name: Name, body: FreezeReason) -> None:
    """Stop the customer's spending. Money still arrives, and a withdrawal that is at the bank is still booked."""
    await change_freeze(name, frozen=True, only="debits", reason=body.reason)


@app.delete("/customers/{name}/freeze", status_code=202)
async def unfreeze(name: Name) -> None:
    await change_freeze(name, frozen=False)


async def change_freeze(name: str, **change: Any) -> None:
    async with sessions.begin() as db:
        if not await db.get(Order, f"open:{name}", with_for_update=True):
            raise HTTPException(404, "No such customer.")
        for currency in books.CURRENCIES:
            await outbox.add(db, Freeze(books.wallet(name, currency), **change), key=name)
    await outbox.flush(name)


@app.get("/customers/{name}/balances")
async def balances(name: Name) -> dict[str, dict[str, int | None]]:
    accounts = await client.lookup_accounts([books.wallet(name, currency) for currency in books.CURRENCIES])
    return {each.currency: {"balance": each.balance, "available": each.available} for each in accounts if each}


@app.get("/customers/{name}/{currency}/activity")
async def activity(
    name: Name, currency: Currency, cursor: str = "", limit: Annotated[int, Query(ge=1, le=200)] = 20
) -> dict[str, Any]:
    try:
        page = await client.account_activity(ActivityQuery(books.wallet(name, currency), limit=limit, cursor=cursor))
    except Rejected as error:
        raise HTTPException(422, error.code) from None
    lines = [
        {"time": to_datetime(line.transfer.timestamp), "what": books.Code(line.transfer.code).name.lower()}
        | {"amount": line.amount, "balance": line.balance, "hold": line.state}
        for line in page.items
    ]
    return {"lines": lines, "cursor": page.cursor}


@app.get("/customers/{name}/{currency}/statements/{year}/{month}")
async def statement(
    name: Name,
    currency: Currency,
    year: Annotated[int, Path(ge=2000, le=2200)],
    month: Annotated[int, Path(ge=1, le=12)],
) -> dict[str, Any]:
    start = datetime(year, month, 1, tzinfo=UTC)
    end = (start + timedelta(days=32)).replace(day=1)
    if not (sheet := await client.statement(books.wallet(name, currency), time_from=start, time_to=end)):
        raise HTTPException(404, "No such customer.")
    lines = [{"time": to_datetime(line.transfer.timestamp), "amount": line.change} for line in sheet.lines]
    return {"opening": sheet.opening, "lines": lines, "closing": sheet.closing}
