"""The glue between Django and raftpay: an outbox, and a receiver of webhooks. It knows nothing about the shop."""

from django.conf import settings
from django.db import models, transaction
from django.dispatch import Signal
from django.http import HttpResponse
from django.views.decorators.csrf import csrf_exempt

from raftpay import from_json, to_json, webhooks

# This is sent once for each request, with its outcome, in the database transaction that records the outcome.
answered = Signal()
# This is sent at least once for each event, so its receivers must tolerate repeats.
event_received = Signal()


class Outbox(models.Model):
    request = models.TextField()
    result = models.CharField(max_length=64, default="", db_index=True)


def enqueue(request):
    """Store a request for the ledger. Call this in the database transaction that makes your own change."""
    Outbox.objects.create(request=to_json(request))


def send_pending(client):
    """Send the unanswered requests in order. After a crash one is sent again, and the ledger recognises its id."""
    while row := Outbox.objects.filter(result="").order_by("id").first():
        request = from_json(row.request)
        outcome = client.create(request, sent_before=True)
        with transaction.atomic():
            if Outbox.objects.filter(id=row.id, result="").update(result=(outcome.reason or outcome.result).wire_name):
                answered.send(type(request), request=request, outcome=outcome)


@csrf_exempt
def webhook(request):
    try:
        events = webhooks.verify(request.body, request.headers, settings.WEBHOOK_SECRET)
    except webhooks.WebhookError:
        return HttpResponse(status=400)
    for event in events:
        event_received.send(event.kind, event=event)
    return HttpResponse(status=204)
