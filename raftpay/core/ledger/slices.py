"""Cooperative multitasking for long queries. Such work is written as a generator, and a *slice* is the work between two
yields. The caller can do other work between slices.

A slice that would wait for the disk yields a `DiskJob`. An event loop runs the job in a thread, and resumes the
generator when it is done. Other callers can ignore what is yielded, because the next slice runs the job if nobody has.

For example, a query reads a file with `data = yield from as_disk_job(read)`. A node serves other requests while a
thread runs `read`. `run_slices(query)` gets the same result by blocking.
"""

from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator
from typing import Any, Final, NamedTuple, Protocol, TypeVar

from raftpay.errors import detached

# For the compiled modules, which cannot declare type parameters.
Answer = TypeVar("Answer")


class DiskJob:
    """Work that may block on the disk. To run it, iterate over `steps`, and store any exception in `error`."""

    __slots__ = ("error", "steps")

    def __init__(self, steps: Iterator[None]) -> None:
        self.steps = steps
        self.error: Exception | None = None


class HistoryWait(DiskJob):
    """A wait until the node has fetched one of the `segments` of history that it lacks.

    An event loop does not run `steps`. It requests the segments, and resumes the generator when one has arrived, or at
    once with an exception in `error`. It also sets `is_over`, to show that it has handled the wait. If `is_over` is
    still False when the generator resumes, the generator fetches a segment itself.
    """

    __slots__ = ("is_over", "segments")

    def __init__(self, segments: list[int]) -> None:
        super().__init__(iter(()))
        self.segments = segments
        self.is_over = False


class ReadWait(DiskJob):
    """A wait for pages of a file whose reading has already been started. It goes on even before the job runs."""

    __slots__ = ()


class PageWait(ReadWait):
    """A wait for pages of history. With `has_room`, the disk may be asked for the pages of other queries too."""

    __slots__ = ("has_room",)

    def __init__(self, steps: Iterator[None], *, has_room: bool) -> None:
        super().__init__(steps)
        self.has_room = has_room


class LongWork(NamedTuple):
    """A query yields this before work that can take long, so that later queries of its connection need not wait.

    Queries with the same `kind` of work then run one after another, so the later ones find an index already built.
    """

    kind: str
    # The free memory that each step of the work needs, if that is more than for a step of an ordinary query.
    step_bytes: int = 0


class QueryMemory(Protocol):
    """How a query learns whether the node has the memory for it (server/load/query_memory.py)."""

    @property
    def is_short(self) -> bool:
        """Whether the query should load only a few rows in each step."""

    def expect_reply(self, size_bytes: int) -> None:
        """Announce that the reply will have at least this size. Raises MemoryShortError if there is no room for it."""


class _UnlimitedMemory:
    is_short = False

    def expect_reply(self, size_bytes: int) -> None:
        pass


# For queries outside a node, and for those that are too small to matter.
UNLIMITED_MEMORY: Final[QueryMemory] = _UnlimitedMemory()


# `Slices[X]` is a generator that finally returns an X. It yields a DiskJob, a LongWork or None. The yielded type is
# declared as Any, because mypy would otherwise refuse a bare `yield`.
type Slices[Answer] = Generator[Any, None, Answer]
# A function that runs a DiskJob in a thread, and then calls the given callback on the event loop.
RunJob = Callable[[DiskJob, Callable[[], None]], None]


def as_disk_job[Answer](
    work: Callable[[], Answer], make_job: Callable[[Iterator[None]], DiskJob] = DiskJob
) -> Slices[Answer]:
    """Yield `work` as a DiskJob, then return its result or raise its exception."""
    answers: list[Answer] = []

    def steps() -> Iterator[None]:
        answers.append(work())
        yield from ()  # This makes the function a generator, so `work` runs only when the job does.

    job = make_job(steps())
    yield job
    if job.error is not None:
        raise detached(job.error)
    next(job.steps, None)  # Do the work now, unless the caller has run the job.
    return answers[0]


def side_by_side[Answer](generators: Iterable[Slices[Answer]], waiting_max: int) -> Slices[list[Answer]]:
    """Run the generators so that their disk reads overlap, and return their results in order.

    When a generator yields a ReadWait, it is set aside and the next one starts. Once `waiting_max` are set aside, the
    one that has waited longest is resumed.
    """
    answers = dict[int, Answer]()
    waiting = deque[tuple[ReadWait, int, Slices[Answer]]]()

    def run_until_wait(index: int, slices: Slices[Answer]) -> Slices[None]:
        try:
            while not isinstance(step := next(slices), ReadWait):
                yield step
            waiting.append((step, index, slices))
        except StopIteration as end:
            answers[index] = end.value
            yield

    def resume_oldest() -> Slices[None]:
        wait, index, slices = waiting.popleft()
        yield wait
        yield from run_until_wait(index, slices)

    for index, slices in enumerate(generators):
        yield from run_until_wait(index, slices)
        while len(waiting) >= waiting_max:
            yield from resume_oldest()
    while waiting:
        yield from resume_oldest()
    return [answers[index] for index in range(len(answers))]


def run_slices[Answer](slices: Slices[Answer]) -> Answer:
    """Run the generator to its end without pausing, and return its result."""
    while True:
        try:
            next(slices)
        except StopIteration as end:
            answer: Answer = end.value
            return answer
