"""Shows our rows with the joined states and balances. The outbox adds its own pages for entries and balances."""

from django.contrib import admin, messages

from shop import models, money
from shop.rules import Invalid


class ReadOnly(admin.ModelAdmin):
    def has_add_permission(self, request):
        return False

    def has_change_permission(self, request, obj=None):
        return False

    def has_delete_permission(self, request, obj=None):
        return False


@admin.register(models.Buyer)
class BuyerAdmin(ReadOnly):
    list_display = ("id", "account__balance", "account__status")
    search_fields = ("id",)


@admin.register(models.Seller)
class SellerAdmin(ReadOnly):
    list_display = ("id", "country", "account__balance", "escrow__balance", "account__status")
    list_filter = ("country",)
    search_fields = ("id",)


@admin.register(
    models.CardEvent, models.Order, models.Release, models.Refund, models.Invoice, models.Payout, models.BankEvent
)
class PaymentAdmin(ReadOnly):
    list_display = ("entry_id", "entry__state", "entry__result", "entry__amount")
    list_filter = ("entry__state",)
    list_select_related = ("entry",)
    search_fields = ("entry__name__exact",)


@admin.register(models.Shipment)
class ShipmentAdmin(ReadOnly):
    list_display = ("id", "seller_id", "gross", "parts", "order__entry__state", "release__entry__state")
    search_fields = ("id__startswith",)
    actions = ("refund_rest",)

    @admin.action(description="Refund the rest, or claw it back after a chargeback", permissions=["refund"])
    def refund_rest(self, request, shipments):
        for shipment in shipments:
            try:
                refund = money.refund(f"{shipment.id}:rest", shipment.id, sum(shipment.parts))
                self.message_user(request, f"Shipment {shipment.id}: {money.finish(refund)}")
            except Invalid as error:
                self.message_user(request, f"Shipment {shipment.id}: {error}", messages.ERROR)

    def has_refund_permission(self, request):
        return request.user.has_perm("shop.add_refund")
