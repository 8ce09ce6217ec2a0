from django.contrib import admin
from django.urls import path
from shop import views

urlpatterns = [
    path("admin/", admin.site.urls),
    path("buyers/<buyer_id>", views.sign_up),
    path("buyers/<buyer_id>/wallet", views.wallet),
    path("orders/<order_id>", views.checkout),
    path("shipments/<path:shipment_id>/delivered", views.delivered),
    path("refunds/<refund_id>", views.refund),
    path("sellers", views.sellers),
    path("hooks/card", views.card_hook),
    path("hooks/bank", views.bank_hook),
]
