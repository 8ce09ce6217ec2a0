"""Shows the outbox's entries and balances in Django's admin. Nothing can be changed there."""

from typing import Any, get_args

from django.contrib import admin

from raftpay.outbox.django.models import Balance, Entry
from raftpay.outbox.entries import State


class _ReadOnly(admin.ModelAdmin):
    show_full_result_count = False

    def has_add_permission(self, request: object) -> bool:
        return False

    def has_change_permission(self, request: object, obj: object = None) -> bool:
        return False

    def has_delete_permission(self, request: object, obj: object = None) -> bool:
        return False


class _StateFilter(admin.SimpleListFilter):
    """Django's own filter would read the whole table to find the states."""

    title = parameter_name = "state"

    def lookups(self, request: object, model_admin: object) -> list[tuple[str, str]]:
        return [(state, "needs a review" if state == "review" else state) for state in get_args(State.__value__)]

    def queryset(self, request: object, queryset: Any) -> Any:
        return queryset.filter(state=self.value()) if self.value() else queryset


@admin.register(Entry)
class EntryAdmin(_ReadOnly):
    list_display = ("number", "request_id", "kind", "state", "result", "amount", "time", "error")
    fields = (*list_display, "key", "body", "handler", "data", "attempts")
    list_filter = (_StateFilter,)
    sortable_by = ("number",)
    search_fields = ("name__exact",)
    search_help_text = "The whole id of a payment."


@admin.register(Balance)
class BalanceAdmin(_ReadOnly):
    list_display = ("id", "currency", "balance", "debits_pending", "credits_pending", "status")
    ordering = ("id",)
    search_fields = ("id__startswith",)
