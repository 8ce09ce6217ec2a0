"""Programs that use the blocking client the way applications do. test_runner.py runs each in a process of its own.

python programs.py PATCH LOOP ADDRESS SILENT_ADDRESS CERTIFICATE. The second node never answers a payment.
"""

import atexit
import gc
import os
import signal
import sys
import threading
import time
from collections.abc import Callable

PATCH, LOOP, ADDRESS, SILENT, CERTIFICATE = sys.argv[1:]
LIMIT_S = 60.0


def patch() -> None:
    if PATCH.startswith("gevent"):
        __import__("gevent.monkey").monkey.patch_all()
    elif PATCH.startswith("eventlet"):
        __import__("eventlet").monkey_patch()


def pay_at_exit() -> None:
    """Registered before the import, so it runs after the client's own handler."""
    pay(shared)
    sys.stdout.write("paid at exit\n")


if LOOP == "asyncio":
    sys.modules["uvloop"] = None
atexit.register(pay_at_exit)
if PATCH.endswith("first"):
    patch()

from raftpay import Client, ClientError, OutcomeUnknown, Rejected, Transfer, new_id  # noqa: E402  after the patch


def connect(address: str) -> Client:
    return Client([address], certificate=CERTIFICATE, deadline_s=LIMIT_S, silence_s_max=LIMIT_S)


def pay(client: Client, **options: float) -> None:
    assert client.create_transfer(Transfer(new_id(), "a", "b", 1), **options).result.wire_name == "created"


def in_threads(count: int, work: Callable[[], object]) -> list[threading.Thread]:
    threads = [threading.Thread(target=work) for _ in range(count)]
    for thread in threads:
        thread.start()
    return threads


def wait_until(is_so: Callable[[], bool]) -> None:
    ends_s = time.monotonic() + LIMIT_S
    while not is_so():
        assert time.monotonic() < ends_s
        time.sleep(0.01)


def a_waiting_call_lets_others_run_and_ends_with_its_deadline() -> None:
    errors: list[ClientError] = []

    def wait(client: Client, deadline_s: float) -> None:
        try:
            pay(client, deadline_s=deadline_s)
        except ClientError as error:
            errors.append(error)

    with Client([SILENT], silence_s_max=LIMIT_S) as stuck:
        (waiting,) = in_threads(1, lambda: wait(stuck, LIMIT_S))
        for thread in in_threads(20, lambda: pay(shared)):
            thread.join()
        wait(stuck, 0.2)
    waiting.join()

    assert "within" in str(errors[0]), errors
    assert "closed" in str(errors[1]), errors


def a_signal_handler_pays_during_a_call_and_may_end_it() -> None:
    def handle(*_: object) -> None:
        pay(shared)
        paid.append(True)
        if not PATCH:
            raise TimeoutError

    paid: list[bool] = []
    signal.signal(signal.SIGALRM, handle)
    with Client([SILENT], silence_s_max=LIMIT_S) as stuck:
        if PATCH:
            signal.setitimer(signal.ITIMER_REAL, 0.05)
            wait_until(lambda: bool(paid))
            return
        try:
            signal.setitimer(signal.ITIMER_REAL, 0.2)
            stuck.create_transfer(Transfer("interrupted", "a", "b", 1), deadline_s=LIMIT_S)
        except TimeoutError:
            stuck.close()
    try:
        stuck.create_transfer(Transfer("interrupted", "a", "b", 1))
    except ClientError as error:
        refusal = error
    assert isinstance(refusal, OutcomeUnknown), refusal


def children_pay_while_the_parent_does() -> None:
    is_over, statuses = [], []

    def keep_paying() -> None:
        while not is_over:
            pay(shared)
            if os.getpid() != parent:
                time.sleep(LIMIT_S)  # A child inherits greenlets.

    if PATCH.startswith("gevent"):
        # gevent does this only after its first fork; if that child has ended by then, waitpid never returns.
        sys.modules["gevent"].get_hub().loop.install_sigchld()
    parent = os.getpid()
    payers = in_threads(2, keep_paying)
    for number in range(6):
        child = os.fork()
        if child == 0:
            if number:
                pay(shared)
                shared.close()
                gc.collect()
                os._exit(0)
            # Everything that the child has inherited is finalized.
            atexit.unregister(pay_at_exit)
            if PATCH:
                os._exit(0)
            sys.exit(0)
        statuses.append(os.waitpid(child, 0)[1])
    is_over.append(True)
    for payer in payers:
        payer.join()
    pay(shared)
    assert not any(statuses), statuses


def dropped_clients_leave_nothing_behind() -> None:
    def used() -> int:
        return len(os.listdir("/dev/fd")) + len(sys._current_frames())

    before = used()
    for number in range(10):
        client = connect(ADDRESS)
        pay(client)
        if number % 2:
            client.cycle = client
    del client
    wait_until(lambda: gc.collect() >= 0 and used() <= before)


def the_collector_may_run_in_the_thread_of_the_client() -> None:
    class Order:
        def __del__(self) -> None:
            try:
                pay(self.client)
            except Rejected as error:
                refusals.append(str(error))

    refusals: list[str] = []
    before = len(sys._current_frames())
    gc.disable()
    order = Order()
    order.client, order.cycle = connect(ADDRESS), order
    pay(order.client)
    runner = order.client._runners[os.getpid()]
    del order

    runner._call_soon(gc.collect)

    wait_until(lambda: bool(refusals) and len(sys._current_frames()) <= before)
    gc.enable()
    assert "closed" in refusals[0] or "own thread" in refusals[0]


shared = connect(ADDRESS.replace("127.0.0.1", "localhost"))
if PATCH.endswith("in use"):
    pay(shared)
if not PATCH.endswith("first"):
    patch()
pay(shared)
a_waiting_call_lets_others_run_and_ends_with_its_deadline()
a_signal_handler_pays_during_a_call_and_may_end_it()
children_pay_while_the_parent_does()
dropped_clients_leave_nothing_behind()
the_collector_may_run_in_the_thread_of_the_client()
