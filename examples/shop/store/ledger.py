"""The glue between Django and raftpay: an outbox, and a receiver of webhooks. It knows nothing about the shop."""

import logging
from datetime import timedelta

from django.conf import settings
from django.db import models, transaction
from django.dispatch import Signal
from django.http import HttpResponse
from django.utils import timezone
from django.views.decorators.csrf import csrf_exempt

from raftpay import ClientError, from_json, to_json, webhooks

# These rejections concern one request. Any other, such as a revoked token, concerns all of them and ends the worker.
CODES_OF_ONE_REQUEST = ("quota", "role", "field", "limit", "unsupported")
RETRY_AFTER = timedelta(minutes=1)

# This is sent once for each request, with its outcome, in the database transaction that records the outcome.
answered = Signal()
# This is sent at least once for each event, so its receivers must tolerate repeats.
event_received = Signal()


class Outbox(models.Model):
    request = models.TextField()
    chain = models.TextField()
    result = models.CharField(max_length=64, default="", db_index=True)
    retry_at = models.DateTimeField(null=True, db_index=True)


def enqueue(request, chain=""):
    """Store a request for the ledger. Call this in the database transaction that makes your own change.

    Later requests overtake one that is rejected, for example by a quota. Give those that must not the same `chain`.
    """
    Outbox.objects.create(request=to_json(request), chain=chain or request.id)


def send_pending(client):
    """Send the unanswered requests in order. After a crash one is sent again, and the ledger recognises its id."""
    unanswered = Outbox.objects.filter(result="")
    paused_chains = unanswered.filter(retry_at__gt=timezone.now()).values("chain")
    while row := unanswered.exclude(chain__in=paused_chains).order_by("id").first():
        request = from_json(row.request)
        try:
            outcome = client.create(request, sent_before=True)
        except ClientError as error:
            rejection = getattr(error, "rejection", error)
            if getattr(rejection, "code", "") not in CODES_OF_ONE_REQUEST:
                raise
            # This is no outcome, because an earlier attempt may have taken effect. So the row stays unanswered.
            logging.getLogger(__name__).error("outbox row %s waits: %s", row.id, rejection)
            Outbox.objects.filter(id=row.id).update(retry_at=timezone.now() + RETRY_AFTER)
            continue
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
