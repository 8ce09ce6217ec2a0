"""Cooperative multitasking for long queries. Such work is written as a generator, and a *slice* is the work between two
yields. The caller can do other work between slices.

A slice that would wait for the disk yields a `DiskJob`. An event loop runs the job in a thread, and resumes the
generator when it is done. Other callers can ignore what is yielded, because the next slice runs the job if nobody has.
"""

from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator
from typing import Any, NamedTuple, TypeVar

from raftpay.errors import detached

Answer = TypeVar("Answer")


class DiskJob:
    """Work that may block on the disk. To run it, iterate over `steps`, and store any exception in `error`."""

    __slots__ = ("error", "steps")

    def __init__(self, steps: Iterator[None]) -> None:
        self.steps = steps
        self.error: Exception | None = None


class HistoryWait(DiskJob):
    """A wait until the node has fetched one of the `segments` of history that it lacks.

    An event loop does not run `steps`. It asks for the segments and sets `is_over`. It then resumes the generator when
    one has arrived, or at once with an exception in `error`. Without an event loop, the next slice fetches the segments
    itself.
    """

    __slots__ = ("is_over", "segments")

    def __init__(self, segments: list[int]) -> None:
        super().__init__(iter(()))
        self.segments = segments
        self.is_over = False


class ReadWait(DiskJob):
    """A wait for pages that the disk has been asked for. The disk works on them even before the job runs."""

    __slots__ = ()


class PageWait(ReadWait):
    """A wait that queries which will run later can share.

    `add` takes such a query's arguments, asks the disk for the pages that it needs next, and returns whether it may
    need still more. Call it only before any other query runs. It raises nothing.
    """

    __slots__ = ("add",)

    def __init__(self, steps: Iterator[None], add: Callable[[Any], bool]) -> None:
        super().__init__(steps)
        self.add = add


class LongWork(NamedTuple):
    """A query yields this before work that can take long, so that later queries of its connection need not wait.

    Queries with the same `kind` of work then run one after another, so the later ones find an index already built.
    """

    kind: str


# The generator yields a DiskJob, a LongWork or None. Its type is Any, or mypy would refuse a bare `yield`.
Slices = Generator[Any, None, Answer]
# A function that runs a DiskJob in a thread, and then calls the given callback on the event loop.
RunJob = Callable[[DiskJob, Callable[[], None]], None]


def as_disk_job(work: Callable[[], Answer], make_job: Callable[[Iterator[None]], DiskJob] = DiskJob) -> Slices[Answer]:
    """Yield `work` as a DiskJob, then return its result or raise its exception."""
    answers: list[Answer] = []

    def steps() -> Iterator[None]:
        answers.append(work())
        yield from ()

    job = make_job(steps())
    yield job
    if job.error is not None:
        raise detached(job.error)
    next(job.steps, None)
    return answers[0]


def side_by_side(generators: Iterable[Slices[Answer]], waiting_max: int) -> Slices[list[Answer]]:
    """Return the generators' results in order. While up to `waiting_max` of them wait for pages, the next ones run."""
    answers = dict[int, Answer]()
    waiting = deque[tuple[ReadWait, int, Slices[Answer]]]()

    def run_until_wait(place: int, slices: Slices[Answer]) -> Slices[None]:
        try:
            while not isinstance(step := next(slices), ReadWait):
                yield step
            waiting.append((step, place, slices))
        except StopIteration as end:
            answers[place] = end.value
            yield

    def resume_oldest() -> Slices[None]:
        wait, place, slices = waiting.popleft()
        yield wait
        yield from run_until_wait(place, slices)

    for place, slices in enumerate(generators):
        yield from run_until_wait(place, slices)
        while len(waiting) >= waiting_max:
            yield from resume_oldest()
    while waiting:
        yield from resume_oldest()
    return [answers[place] for place in range(len(answers))]


def run_slices(slices: Slices[Answer]) -> Answer:
    """Run the generator to its end without pausing, and return its result."""
    while True:
        try:
            next(slices)
        except StopIteration as end:
            answer: Answer = end.value
            return answer


def try_slices(slices: Slices[Answer]) -> Answer | None:
    """Run the generator to its end without pausing, and return its result. Return None if it would have to wait."""
    try:
        while next(slices) is None:
            continue
    except StopIteration as end:
        answer: Answer = end.value
        return answer
    return None
