"""Threads that wait for a store."""

import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Final, TypeVar

_THREADS: Final = 16
# A Ctrl-C that goes to another thread, or comes just before a wait, does not end that wait.
_WAIT_S: Final = 0.1

_Item = TypeVar("_Item")
_Result = TypeVar("_Result")

_is_one_by_one = ContextVar("is_one_by_one", default=False)


@contextmanager
def sequential_mode() -> Iterator[None]:
    """Meanwhile `parallel_map` works in order on the calling thread, as a simulation needs to be repeatable."""
    token = _is_one_by_one.set(True)
    try:
        yield
    finally:
        _is_one_by_one.reset(token)


def parallel_map(work: Callable[[_Item], _Result], items: Sequence[_Item]) -> list[_Result]:
    """The results of `work` for each item, on several threads: a store far away answers many questions in the time of
    one. Raises the first error of `work`, and begins no more items after it.

    Unlike those of an executor, threads that hang in a store do not hold up the end of the process.
    """
    if _is_one_by_one.get():
        return [work(item) for item in items]
    results: dict[int, _Result] = {}
    errors: list[Exception] = []
    places = iter(range(len(items)))

    def run() -> None:
        try:
            for place in places:
                if errors:
                    return
                results[place] = work(items[place])
        except Exception as error:  # noqa: BLE001  the thread's outermost frame: raised again below
            errors.append(error)

    threads = [threading.Thread(target=run, daemon=True) for _ in range(min(_THREADS, len(items)))]
    for thread in threads:
        thread.start()
    for thread in threads:
        while thread.is_alive():
            thread.join(_WAIT_S)
    if errors:
        raise errors[0]
    return [results[place] for place in range(len(items))]
