"""Waiting for the threads that wait for a store."""

import signal
import threading
import time

import pytest

from raftpay.recovery.threads import side_by_side


def test_ctrl_c_ends_the_wait_even_if_it_does_not_wake_the_waiting_thread() -> None:
    """The kernel may hand it to any thread, or to the main one a moment before that falls asleep."""
    is_released, has_hung = threading.Event(), threading.Event()

    def hang(_: None) -> None:
        time.sleep(0.2)
        signal.pthread_kill(threading.get_ident(), signal.SIGUSR1)
        if not is_released.wait(20):
            has_hung.set()

    before = signal.signal(signal.SIGUSR1, signal.default_int_handler)
    try:
        with pytest.raises(KeyboardInterrupt):
            side_by_side(hang, [None])
    finally:
        is_released.set()
        signal.signal(signal.SIGUSR1, before)

    assert not has_hung.is_set()
