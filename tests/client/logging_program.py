"""Pays before and after a failover, during which it holds the lock of its log handler. test_logging.py runs it.

python logging_program.py LIBRARY ADDRESS...
"""

import sys

LIBRARY, *ADDRESSES = sys.argv[1:]
if LIBRARY == "gevent":
    __import__("gevent.monkey").monkey.patch_all()
elif LIBRARY == "eventlet":
    __import__("eventlet").monkey_patch()

import logging  # noqa: E402  after the patch
import threading  # noqa: E402

from raftpay import Client, Transfer, new_id  # noqa: E402

has_new_leader = threading.Event()


class Handler(logging.StreamHandler):
    def emit(self, record):
        super().emit(record)
        if "go to another node" in record.msg:
            has_new_leader.set()


def pay(report):
    assert client.create_transfer(Transfer(new_id(), "a", "b", 1))
    sys.stdout.write(f"{report}\n")
    sys.stdout.flush()


handler = Handler(sys.stdout)
logging.basicConfig(level=logging.INFO, handlers=[handler])
client = Client(ADDRESSES, deadline_s=20)
with handler.lock:
    pay("paid")
    sys.stdin.readline()
    pay("paid again")
assert has_new_leader.wait(20)
