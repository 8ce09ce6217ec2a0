"""A Django view that pays an order. It has no authentication: add your own."""

from django.http import JsonResponse
from django.urls import path
from django.views.decorators.csrf import csrf_exempt
from django.views.decorators.http import require_POST
from ledger import client
from orders import payment_for

from raftpay import OutcomeUnknown, to_jsonable


@csrf_exempt  # Remove this if browsers call the view with a session cookie.
@require_POST
def pay(request, order_id):
    try:
        outcome = client.create_transfer(payment_for(order_id), sent_before=True)
    except OutcomeUnknown as error:
        return JsonResponse(to_jsonable(error), status=500 if error.rejection else 503)
    return JsonResponse(to_jsonable(outcome), status=200 if outcome else 409)


urlpatterns = [path("orders/<uuid:order_id>/pay", pay)]
