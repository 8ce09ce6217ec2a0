"""A FastAPI route that pays an order. It has no authentication: add your own."""

from contextlib import asynccontextmanager
from uuid import UUID

from fastapi import FastAPI, Request
from fastapi.responses import JSONResponse
from orders import payment_for

from raftpay import AsyncClient, OutcomeUnknown, to_jsonable


@asynccontextmanager
async def lifespan(app: FastAPI):
    async with AsyncClient.from_env() as client:
        yield {"client": client}


app = FastAPI(lifespan=lifespan)


@app.post("/orders/{order_id}/pay")
async def pay(order_id: UUID, request: Request):
    try:
        outcome = await request.state.client.create_transfer(payment_for(order_id), sent_before=True)
    except OutcomeUnknown as error:
        return JSONResponse(to_jsonable(error), 500 if error.rejection else 503)
    return JSONResponse(to_jsonable(outcome), 200 if outcome else 409)
