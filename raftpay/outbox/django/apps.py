"""Gives the application a label other than "django", from which the names of its tables follow."""

from django.apps import AppConfig


class OutboxConfig(AppConfig):
    name = "raftpay.outbox.django"
    label = "raftpay"
