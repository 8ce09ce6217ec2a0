"""A Celery task that pays an order. The id makes it safe to run twice, so it is acknowledged late and retried."""

from celery import shared_task
from ledger import client
from orders import payment_for

from raftpay import OutcomeUnknown, to_jsonable


@shared_task(bind=True, acks_late=True, reject_on_worker_lost=True, max_retries=None)
def pay(task, order_id):
    try:
        return to_jsonable(client.create_transfer(payment_for(order_id), sent_before=True))
    except OutcomeUnknown as error:
        if error.rejection is None:
            raise task.retry(countdown=5) from error
        # Celery's JSON keeps only the text of a raised error, so return it. Alert on a result with the key "error".
        return to_jsonable(error)
