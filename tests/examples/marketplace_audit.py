"""Compares each transfer of the ledger with the example marketplace, without its code and without the outbox's `check`.

What the ledger must have follows from what the card processor has sent, what the bank was asked to pay, and the
application's rows. What customers were told must be true as well.
"""

import json
from collections import Counter

from raftpay import TransferQuery

PROCESSOR, BANK, TRANSIT = "assets:processor", "assets:bank", "liabilities:payouts"
FEES, VAT, SUBSCRIPTIONS = "income:fees", "liabilities:vat", "income:subscriptions"
DONE = "JOIN raftpay_outbox ON name = entry_id AND state = 'done'"
PARTS = "ARRAY[own.seller_part, own.fee_part, own.vat_part]"


def _cards(log, db):
    sent = [line["body"] for line in log if line.get("asked") == "/hooks/card"]
    for (buyer,) in db.execute("SELECT buyer_id FROM shop_subscription"):
        sent.append({"payment": f"seed-{buyer}", "kind": "succeeded", "buyer": buyer, "amount": 10_000})
    for card in sent:
        sides = [PROCESSOR, f"buyers:{card['buyer']}"][:: -1 if card["kind"] == "disputed" else 1]
        yield f"card:{card['payment']}:{card['kind']}", (*sides, card["amount"])


def _payouts(log, db, bank_folder):
    returned = {line["body"]["returned"] for line in log if line.get("asked") == "/hooks/bank"}
    for path in bank_folder.glob("*.json"):
        order = json.loads(path.read_text())
        name, seller, amount = order["reference"], f"sellers:{order['seller']}", order["amount"]
        yield name, (seller, TRANSIT, amount)
        yield f"{name}:paid", (TRANSIT, BANK, amount)
        if name in returned:
            yield f"{name}:back", (BANK, seller, amount)
    for name, seller in db.execute(f"SELECT name, seller_id FROM shop_payout {DONE} WHERE amount = 0"):
        yield name, (f"sellers:{seller}", TRANSIT, 0)


def _sales(db):
    """Releases and refunds are expected whatever their entries say, because nothing may decline them."""
    shipments = {}
    query = f"SELECT id, buyer_id, seller_id, gross FROM shop_order {DONE} JOIN shop_shipment ON order_id = entry_id"
    for name, buyer, seller, gross in db.execute(query):
        shipments[name] = f"buyers:{buyer}", f"escrow:{seller}", [f"sellers:{seller}", FEES, VAT]
        yield name, (*shipments[name][:2], gross)
    for name, shipment, parts in db.execute(f"SELECT entry_id, shipment_id, {PARTS} FROM shop_release own"):
        _, escrow, payees = shipments[shipment]
        yield from _legs(name, [(escrow, payee, part) for payee, part in zip(payees, parts, strict=True)])
    query = f"SELECT entry_id, shipment_id, {PARTS}, is_late FROM shop_refund own"
    for name, shipment, parts, is_late in db.execute(query):
        buyer, escrow, payees = shipments[shipment]
        back = [(payee, escrow, part) for payee, part in zip(payees, parts, strict=True) if part and is_late]
        yield from _legs(name, [*back, (escrow, buyer, sum(parts))])


def _invoices(db):
    for name, buyer in db.execute(f"SELECT name, buyer_id FROM shop_invoice {DONE}"):
        yield from _legs(name, [(f"buyers:{buyer}", SUBSCRIPTIONS, 839), (f"buyers:{buyer}", VAT, 159)])


def _legs(name, legs):
    return [(f"{name}/{place}", leg) for place, leg in enumerate(legs)]


def _check_same(found, expected, absent=None):
    pairs = {name: (found.get(name, absent), expected.get(name, absent)) for name in found | expected}
    wrong = {name: pair for name, pair in pairs.items() if pair[0] != pair[1]}
    assert not wrong, f"found and expected: {wrong}"


def audit(client, db, log, bank_folder):
    """Fail unless everything agrees. Return how many transfers of each kind the ledger has."""
    transfers = [transfer for transfer in client.iter_transfers(TransferQuery()) if transfer.currency == "EUR"]
    ledger = {row.id: (row.debit_account, row.credit_account, row.amount) for row in transfers}
    _check_same(ledger, dict([*_cards(log, db), *_payouts(log, db, bank_folder), *_sales(db), *_invoices(db)]))

    for line in log:
        _, kind, name, *_ = line.get("told", "//").split("/")
        if kind in ("orders", "refunds") and line.get("state") != "waiting":
            assert (f"{kind.removesuffix('s')}:{name}/0" in ledger) == (line.get("state") == "done"), line

    balances = Counter()
    for debit, credit, amount in ledger.values():
        balances.update({debit: -amount, credit: amount})
    _check_same(dict(db.execute("SELECT id, balance FROM raftpay_balance").fetchall()), balances, absent=0)
    held = f"""SELECT 'escrow:' || seller_id, sum(seller_part + fee_part + vat_part) FROM shop_order {DONE}
        JOIN shop_shipment ON order_id = entry_id WHERE id NOT IN (SELECT shipment_id FROM shop_release) GROUP BY 1"""
    in_escrow = {account: cents for account, cents in balances.items() if account.startswith("escrow:")}
    _check_same(in_escrow, dict(db.execute(held).fetchall()), absent=0)
    assert balances[TRANSIT] == 0, "a payout has not reached the bank"
    return Counter(name.partition(":")[0] for name in ledger)
