"""`raftpay serve` as real processes."""

import os
import signal
import time
from pathlib import Path

import pytest

from raftpay.local.ports import free_ports
from tests.gateway import kills
from tests.gateway.web import Http, in_process


@pytest.mark.long
def test_what_payers_were_last_told_is_true_although_leaders_and_gateways_are_killed(cluster):
    statuses = kills.run(cluster, 2)

    assert statuses.keys() <= {0, 200, 201, 409, 503, 504}
    assert statuses[0]
    assert statuses[409]


def workers_of(process):
    return set(map(int, Path(f"/proc/{process.pid}/task/{process.pid}/children").read_text().split()))


def wait_for(condition):
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.02)


def is_refused(web):
    try:
        web("GET", "/healthz")
    except ConnectionError as error:
        return isinstance(error, ConnectionRefusedError)
    return False


@pytest.mark.parametrize(("ending", "code"), [(signal.SIGTERM, 0), (signal.SIGKILL, -signal.SIGKILL)])
def test_a_dead_worker_is_replaced_and_none_outlives_the_command(ending, code):
    port, no_node = free_ports(2)
    web = Http(f"http://127.0.0.1:{port}")
    with in_process(port, "--workers", 2, "--address", f"127.0.0.1:{no_node}") as process:
        wait_for(lambda: len(workers_of(process)) == 2)
        first = workers_of(process)

        for worker in first:
            os.kill(worker, signal.SIGKILL)
        wait_for(lambda: len(workers_of(process) - first) == 2)
        assert web("GET", "/healthz").status == 200
        process.send_signal(ending)

        assert process.wait(60) == code
        wait_for(lambda: is_refused(web))
