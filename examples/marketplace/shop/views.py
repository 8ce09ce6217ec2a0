"""The JSON routes. The caller chooses each id, so it can safely send any request again."""

import hmac
import json
from functools import wraps

from django.conf import settings
from django.core.exceptions import ObjectDoesNotExist
from django.db.models import Count, F
from django.http import JsonResponse
from django.views.decorators.csrf import csrf_exempt
from django.views.decorators.http import require_http_methods

from raftpay import ClientError
from raftpay.outbox import IdTaken
from shop import money
from shop.models import Buyer, Seller
from shop.rules import Invalid, check_amount, check_id

PAGE = 50


def api(method, **fields):
    """Make a JSON route. `fields` are the types of the body's fields, which the view gets as arguments."""

    def decorate(view):
        @csrf_exempt
        @require_http_methods([method])
        @wraps(view)
        def respond(request, **arguments):
            try:
                return JsonResponse(view(request, **arguments, **read_body(request, fields)))
            except (Invalid, IdTaken) as error:
                return JsonResponse({"error": str(error)}, status=422)
            except ObjectDoesNotExist as error:
                return JsonResponse({"error": str(error)}, status=404)
            except ClientError as error:  # glue:wiring+2
                return JsonResponse({"error": str(error)}, status=503)

        return respond

    return decorate


def read_body(request, fields):
    try:
        body = json.loads(request.body or "{}")
    except ValueError:
        raise Invalid("the body is not JSON") from None
    if not isinstance(body, dict) or any(type(body.get(name)) is not kind for name, kind in fields.items()):
        raise Invalid(f"the body must be an object with the fields {list(fields)}")
    return {name: body[name] for name in fields}


def check_signature(request):
    expected = hmac.new(settings.WEBHOOK_SECRET, request.body, "sha256").hexdigest()
    if not hmac.compare_digest(request.headers.get("Signature", "").encode(), expected.encode()):
        raise Invalid("the signature is wrong")


@api("PUT")
def sign_up(request, buyer_id):
    return {"id": money.open_buyer(check_id(buyer_id)).id}


@api("GET")
def wallet(request, buyer_id):
    buyer = Buyer.objects.get(id=buyer_id)
    return {
        "balance": money.balances([buyer.account_id])[0],
        "activity": money.activity(buyer.account_id),
        "invoices": list(buyer.invoice_set.order_by("-month").values("month", state=F("entry__state"))[:12]),
    }


@api("PUT", buyer=str, products=list)
def checkout(request, order_id, buyer, products):
    if not all(type(product) is int for product in products):
        raise Invalid("products are named by their numbers")
    order = money.checkout(check_id(order_id), Buyer.objects.get(id=buyer), products)
    return {"state": money.finish(order), "shipments": list(order.shipment_set.order_by("id").values("id", "gross"))}


@api("PUT")
def delivered(request, shipment_id):
    return {"state": money.finish(money.release(shipment_id))}


@api("PUT", shipment=str, amount=int)
def refund(request, refund_id, shipment, amount):
    return {"state": money.finish(money.refund(check_id(refund_id), shipment, check_amount(amount)))}


@api("POST", kind=str, payment=str, buyer=str, amount=int)
def card_hook(request, kind, payment, buyer, amount):
    check_signature(request)
    if kind not in ("succeeded", "disputed", "dispute_won"):
        raise Invalid("the kind is succeeded, disputed or dispute_won")
    event = money.card_event(kind, check_id(payment), Buyer.objects.get(id=buyer), check_amount(amount))
    return {"state": money.finish(event)}


@api("POST", returned=str)
def bank_hook(request, returned):
    check_signature(request)
    money.bank_says(returned, is_returned=True)
    return {}


@api("GET")
def sellers(request):
    """List a page of sellers, richest first."""
    if not (page := request.GET.get("page", "0")).isdecimal():
        raise Invalid("the page is a number from 0")
    rows = Seller.objects.filter(country=request.GET["country"]) if "country" in request.GET else Seller.objects
    rows = rows.values("id", "country", balance=F("account__balance"), in_escrow=F("escrow__balance"))
    rows = rows.annotate(products=Count("product")).order_by(F("balance").desc(nulls_last=True), "id")
    return {"sellers": list(rows[int(page) * PAGE :][:PAGE])}
