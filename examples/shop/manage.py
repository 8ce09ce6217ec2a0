"""A Django shop whose database always agrees with the ledger. docs/develop/outbox.md explains the idea.

It holds the price of an order, captures it with a fee, refunds it, and hears when a hold expires. Install Django,
and run this in its folder. `python manage.py test store` runs its tests against a ledger in memory.

    raftpay up --nodes 1 --detach
    python manage.py migrate --run-syncdb
    python manage.py runserver &
    python manage.py raftpay_outbox run &
    curl -d id=top-up-1 -d customer=ann -d cents=5000 http://127.0.0.1:8000/top-ups
    curl -d id=order-1 -d customer=ann -d cents=1999 http://127.0.0.1:8000/orders
    curl -X POST http://127.0.0.1:8000/orders/order-1/ship
"""

import os
import sys

from django.core.management import execute_from_command_line

if __name__ == "__main__":
    os.environ.setdefault("DJANGO_SETTINGS_MODULE", "store.settings")
    execute_from_command_line(sys.argv)
