"""Answers in slices: long work is a generator, and its caller can do other work at each yield.

A slice that would wait for a disk yields a `DiskJob`. An event loop runs that in a thread, and asks for the next slice when
it is done. Other callers need not look at what is yielded: the next slice runs the job if nobody has.
"""

from collections.abc import Callable, Generator, Iterator
from typing import Any, TypeVar

Answer = TypeVar("Answer")


class DiskJob:
    """Work that may wait for a disk. steps: do it, once. error: what they raised, set by whoever ran them."""

    __slots__ = ("error", "steps")

    def __init__(self, steps: Iterator[None]) -> None:
        self.steps = steps
        self.error: Exception | None = None


Slices = Generator[Any, None, Answer]  # Any: a Job or None, with which mypy would refuse a bare `yield`
# Runs a job off the event loop, then calls the function on the loop.
RunJob = Callable[[DiskJob, Callable[[], None]], None]


def as_disk_job(work: Callable[[], Answer]) -> Slices[Answer]:
    """What `work` returns or raises, as a job."""
    answers: list[Answer] = []

    def steps() -> Iterator[None]:
        answers.append(work())
        yield from ()

    job = DiskJob(steps())
    yield job
    if job.error is not None:
        raise job.error
    next(job.steps, None)
    return answers[0]


def run_slices(slices: Slices[Answer]) -> Answer:
    """Runs all slices without a pause and returns the answer."""
    while True:
        try:
            next(slices)
        except StopIteration as end:
            answer: Answer = end.value
            return answer
