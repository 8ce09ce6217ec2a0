"""The shop's HTTP interface. No view waits for the ledger, so the shop takes orders even while that is down."""

from django import forms
from django.http import JsonResponse
from django.shortcuts import get_object_or_404
from django.urls import path, re_path
from django.views.decorators.http import require_POST

from raftpay.outbox import IdTaken
from store.models import Customer, Order, place_order, top_up


class AmountForm(forms.Form):
    id = forms.SlugField(max_length=36)
    customer = forms.SlugField(max_length=40)
    cents = forms.IntegerField(min_value=1, max_value=10**8)


@require_POST
def top_ups(request):
    if not (form := AmountForm(request.POST)).is_valid():
        return JsonResponse(form.errors, status=400)
    try:
        customer = top_up(form.cleaned_data["id"], form.cleaned_data["customer"], form.cleaned_data["cents"])
    except IdTaken:
        return JsonResponse({"id": ["This id belongs to another top-up."]}, status=409)
    return JsonResponse({"wallet": customer.wallet}, status=202)


@require_POST
def orders(request):
    if not (form := AmountForm(request.POST)).is_valid():
        return JsonResponse(form.errors, status=400)
    customer = get_object_or_404(Customer, name=form.cleaned_data["customer"])
    try:
        order = place_order(form.cleaned_data["id"], customer, form.cleaned_data["cents"])
    except IdTaken:
        return JsonResponse({"id": ["This id belongs to another order."]}, status=409)
    return show(request, order.id, status=202)


@require_POST
def change(request, order_id, step, *attempt):
    is_begun = getattr(get_object_or_404(Order, id=order_id), step)(*attempt)
    return show(request, order_id, status=202 if is_begun else 409)


def show(request, order_id, status=200):
    order = get_object_or_404(Order, id=order_id)
    return JsonResponse({"id": order.id, "cents": order.cents, "state": order.state}, status=status)


urlpatterns = [
    path("top-ups", top_ups),
    path("orders", orders),
    path("orders/<order_id>", show),
    re_path(r"^orders/([^/]+)/(ship|cancel)$", change),
    re_path(r"^orders/([^/]+)/(refund)/([0-9]{1,4})$", change),
]
