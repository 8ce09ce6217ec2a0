"""A multi-currency wallet on FastAPI and the outbox: top-ups, payments, exchanges, withdrawals, a limit and freezes.

books.py has the accounts and the request for each kind of order, api.py the routes, and models.py the tables. All that
connects them to raftpay is in ledger.py. The wallet has no authentication, and its rates are fixed.

Install raftpay with the extra `sqlalchemy`, and fastapi, uvicorn and aiosqlite. Then run this in `examples`:

    raftpay up --nodes 1 --detach
    python -m wallet
    uvicorn wallet.api:app &
    curl -X PUT http://127.0.0.1:8000/customers/ann
    curl -X PUT --json '{"customer": "ann", "amount": 5000, "currency": "EUR"}' http://127.0.0.1:8000/top-ups/t1
    curl http://127.0.0.1:8000/customers/ann/EUR/activity

In production, set DATABASE_URL, and give the wallet a payer's token and a controller's, the latter in CONTROLLER_TOKEN.
It needs no further right.
"""
