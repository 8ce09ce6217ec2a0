"""The shop's HTTP interface. No view waits for the ledger, so the shop takes orders even while that is down."""

from django import forms
from django.http import JsonResponse
from django.shortcuts import get_object_or_404
from django.urls import path, re_path
from django.views.decorators.http import require_POST

from store.models import Customer, Order, place_order, top_up


class AmountForm(forms.Form):
    customer = forms.SlugField(max_length=40)
    cents = forms.IntegerField(min_value=1, max_value=10**8)


@require_POST
def top_ups(request):
    if not (form := AmountForm(request.POST)).is_valid():
        return JsonResponse(form.errors, status=400)
    return JsonResponse(
        {"wallet": top_up(form.cleaned_data["customer"], form.cleaned_data["cents"]).wallet}, status=202
    )


@require_POST
def orders(request):
    if not (form := AmountForm(request.POST)).is_valid():
        return JsonResponse(form.errors, status=400)
    customer = get_object_or_404(Customer, name=form.cleaned_data["customer"])
    return show(request, place_order(customer, form.cleaned_data["cents"]).id, status=202)


@require_POST
def change(request, order_id, step):
    is_begun = getattr(get_object_or_404(Order, id=order_id), step)()
    return show(request, order_id, status=202 if is_begun else 409)


def show(request, order_id, status=200):
    order = get_object_or_404(Order, id=order_id)
    return JsonResponse({"id": order.id, "cents": order.cents, "state": order.state}, status=status)


urlpatterns = [
    path("top-ups", top_ups),
    path("orders", orders),
    path("orders/<order_id>", show),
    re_path(r"^orders/([^/]+)/(ship|cancel|refund)$", change),
]
