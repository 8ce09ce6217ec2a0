"""The stories' tables, and their handlers' work as a user of Django writes it. sqlalchemy_shop.py is its twin."""

from contextlib import contextmanager, suppress

from django.db import IntegrityError, connections, models, transaction
from django.db.models import F

from raftpay.outbox import OutboxError
from raftpay.outbox.django import Outbox
from tests.outbox.application import django_alias, forget_django_alias, set_up_django
from tests.outbox.stories.model import MODULUS
from tests.outbox.stories.sqlalchemy_shop import SQLITE_OPTIONS

set_up_django()


class Customer(models.Model):
    id = models.TextField(primary_key=True)
    credits = models.BigIntegerField(default=0)

    class Meta:
        app_label, db_table = "stories", "customers"


class OrderRow(models.Model):
    id = models.TextField(primary_key=True)
    state = models.TextField(default="waiting")
    mark = models.BigIntegerField(default=0)

    class Meta:
        app_label, db_table = "stories", "orders"


class Audit(models.Model):
    class Meta:
        app_label, db_table = "stories", "audit"


class DjangoShop:
    is_async = False

    def __init__(self, url, second_url, before_statement):
        options = SQLITE_OPTIONS | {"init_command": "PRAGMA synchronous = OFF"}
        self._alias, self._second = django_alias(url, **options), django_alias(second_url, **options)

        def execute(run, *arguments):
            before_statement()
            return run(*arguments)

        connections[self._alias].execute_wrappers.append(execute)

    def new_outbox(self, client, **options):
        return Outbox(client, using=self._alias, **options)

    def finish(self, value):
        return value

    def close(self):
        forget_django_alias(self._alias)
        forget_django_alias(self._second)

    @contextmanager
    def transaction(self):
        with transaction.atomic(self._alias):
            yield self._alias

    def call(self, db, method, *arguments):
        return getattr(self, method)(db, *arguments)

    def take_turn(self, db, handler, id_):
        with connections[db].cursor() as cursor:
            cursor.execute("UPDATE turn SET number = 0")
            cursor.execute("INSERT INTO calls (handler, id) VALUES (%s, %s)", [handler, id_])

    def store(self, db, id_):
        OrderRow.objects.using(db).get_or_create(id=id_)

    def set_state(self, db, id_, state):
        order = OrderRow.objects.using(db).get(id=id_)
        order.state = state
        order.save()

    def next_action(self, db):
        pass

    def on_commit(self, db, callback):
        transaction.on_commit(callback, using=db)

    def increment(self, db, id_, name):
        customer = Customer.objects.using(db).get(id=name)
        customer.credits = F("credits") + 10
        customer.save()

    def add(self, db, id_, name):
        customer = Customer.objects.using(db).get(id=name)
        customer.credits += 10
        customer.save()

    def add_under_lock(self, db, id_, name):
        customer = Customer.objects.using(db).select_for_update().get(id=name)
        customer.credits += 10
        customer.save()

    def copy(self, db, id_, name):
        OrderRow.objects.using(db).filter(id=id_).update(mark=Customer.objects.using(db).get(id=name).credits)

    def refresh(self, db, id_, name):
        (customer := Customer(id=name)).refresh_from_db(using=db)
        OrderRow.objects.using(db).filter(id=id_).update(mark=customer.credits)

    expire_all = copy

    def bulk_update(self, db, id_, name):
        Customer.objects.using(db).update(credits=(2 * F("credits") + 1) % MODULUS)

    def count(self, db, id_, name):
        orders = OrderRow.objects.using(db)
        orders.filter(id=id_).update(mark=orders.filter(state="done").count())

    def savepoint(self, db, id_, name):
        with suppress(IntegrityError), transaction.atomic(db):
            Customer.objects.using(db).update(credits=0)
            Customer.objects.using(db).create(id=name)

    def commit(self, db, id_, name):
        with transaction.atomic(db):
            self.increment(db, id_, name)

    def second_database(self, db, id_, name):
        Audit.objects.using(self._second).exists()
        with suppress(OutboxError):
            Audit.objects.using(self._second).create()
