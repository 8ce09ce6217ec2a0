"""The backup target in the simulator: S3 buckets, and each cluster's way to them.

Only the requests are simulated. The product's BucketStore reads the replies, so a reply that it misreads shows here.
All requests of one step of a node's thread take effect at one moment. Called by backups.py.
"""

import random
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from enum import Enum
from functools import partial
from http import HTTPStatus
from typing import Final

from raftpay.recovery.outside import Outside
from raftpay.recovery.stores.bucket import BucketStore, ReplyError
from raftpay.recovery.stores.store import Store
from raftpay.sim.loop import Schedule
from raftpay.sim.settings import EPOCH_NS
from raftpay.sim.threads import Host, SimSteps

# How long the weather stays as it is.
WEATHER_S: Final = (0.2, 3.0)
QUICK_S: Final = (0.001, 0.03)
SLOW_S: Final = (0.2, 2.0)
# A request that its sender has given up may still take effect within this time.
LATE_S: Final = 3.0
# Of the requests, in flaky weather.
FLAKY_SHARE: Final = 0.2
# Far fewer than S3's thousand, so that listings have several pages.
PAGE_KEYS: Final = 16
# The largest object that a full target takes. The records of a promotion fit, and a block with a few payments does not.
ROOM_BYTES: Final = 300
EVERYONE: Final = "all nodes"

# The objects of each bucket, by URL and name.
Buckets = defaultdict[str, dict[str, bytes]]


class Weather(Enum):
    """How the target answers."""

    WELL = "in time"
    SLOW = "late"
    THROTTLING = "503 SlowDown"
    AWAY = "not at all, until the caller gives up"
    LOSING_ANSWERS = "not at all, but stores what it was sent, sooner or later"
    GATEWAY = "a gateway's 404, to every request"
    NO_BUCKET = "404 NoSuchBucket"
    WELCOME_PAGE = "a web server's 200, which the library reads as an empty listing"
    CONFLICTS = "409 to writes, and stores nothing"
    STORED_BUT_500 = "500 to writes that it has stored; the library's retry then gets 412"
    FLAKY = "well, but now and then in any of these ways"
    FULL = "507 to writes of large objects, and well otherwise"


# Those in which no request succeeds, with the status and code of each reply.
OUTAGES: Final = {
    Weather.THROTTLING: (HTTPStatus.SERVICE_UNAVAILABLE, "SlowDown"),
    Weather.AWAY: (0, ""),
    Weather.LOSING_ANSWERS: (0, ""),
    Weather.GATEWAY: (HTTPStatus.NOT_FOUND, ""),
    Weather.NO_BUCKET: (HTTPStatus.NOT_FOUND, "NoSuchBucket"),
    Weather.WELCOME_PAGE: (HTTPStatus.OK, ""),
}
_SLOW: Final = (Weather.SLOW, Weather.AWAY, Weather.LOSING_ANSWERS)
_FLAKES: Final = (*OUTAGES, Weather.CONFLICTS, Weather.STORED_BUT_500)


class Way:
    """How one cluster reaches the buckets. fair: the more, the rarer is bad weather.

    is_sound: no more bad weather. cuts: lasting outages, by the name of a node or EVERYONE.
    changes: the objects that this cluster has tried to write or remove.
    """

    def __init__(self, schedule: Schedule, rng: random.Random, buckets: Buckets, *, fair: int = 0) -> None:
        self.schedule, self.rng, self.buckets = schedule, rng, buckets
        # A target stays full for longer than weather lasts, so that comes only as a cut.
        self._weathers = [Weather.WELL] * fair + [weather for weather in Weather if weather is not Weather.FULL]
        self._weather, self._until_s = Weather.WELL, 0.0
        self.is_sound = not fair
        self.cuts: dict[str, Weather] = {}
        self.changes: list[str] = []

    def outside(self, host: Host, name: str, knock: Callable[[str], bool | None]) -> Outside:
        """What a life of that node needs to reach the buckets."""
        return Outside(
            open_store=partial(self.open_store, name=name),
            threads=lambda _loop: SimSteps(host, partial(self._lasts_s, name)),
            clock_ns=self.clock_ns,
            knock=knock,
        )

    def open_store(self, url: str, name: str = "") -> Store:
        return BucketStore(SimRequests(self, self.buckets[url], name), url, pause=lambda _seconds: None)

    def clock_ns(self) -> int:
        return EPOCH_NS + int(self.schedule.moment_s * 1e9)

    def weather(self, name: str) -> Weather:
        """As that node finds it now."""
        if self.schedule.now_s >= self._until_s and not self.is_sound:
            self._until_s = self.schedule.now_s + self.rng.uniform(*WEATHER_S)
            self._weather = self.rng.choice(self._weathers)
        return self.cuts.get(EVERYONE) or self.cuts.get(name) or (Weather.WELL if self.is_sound else self._weather)

    def _lasts_s(self, name: str) -> float:
        return self.rng.uniform(*(SLOW_S if self.weather(name) in _SLOW else QUICK_S))


class SimRequests:
    """The requests of one node to one bucket."""

    def __init__(self, way: Way, objects: dict[str, bytes], name: str) -> None:
        self._way, self._objects, self._name = way, objects, name

    def put(self, name: str, data: bytes, *, has_checksum: bool) -> None:
        way, weather = self._way, self._weather()
        way.changes.append(name)
        if weather is Weather.LOSING_ANSWERS:
            way.schedule.after(way.rng.choice([0.0, LATE_S]) * way.rng.random(), self._objects.setdefault, name, data)
        _check(weather)
        if weather is Weather.CONFLICTS:
            raise ReplyError(HTTPStatus.CONFLICT, "ConditionalRequestConflict")
        if weather is Weather.FULL and len(data) > ROOM_BYTES:
            raise ReplyError(HTTPStatus.INSUFFICIENT_STORAGE, "StorageFull")
        is_new = name not in self._objects
        self._objects.setdefault(name, data)
        if weather is Weather.STORED_BUT_500 and way.rng.random() < 0.5:
            raise ReplyError(HTTPStatus.INTERNAL_SERVER_ERROR, "InternalError")
        if weather is Weather.STORED_BUT_500 or not is_new:
            raise ReplyError(HTTPStatus.PRECONDITION_FAILED, "PreconditionFailed")

    def get(self, name: str) -> bytes:
        _check(self._weather())
        if name not in self._objects:
            raise ReplyError(HTTPStatus.NOT_FOUND, "NoSuchKey")
        return self._objects[name]

    def peek(self, name: str) -> None:
        self.get(name)

    def pages(self, folder: str, after: str) -> Iterator[Mapping[str, int]]:
        # A wrong server is no flake: it also answers the next request.
        if self._way.weather(self._name) is Weather.WELCOME_PAGE:
            return
        prefix = f"{folder}/"
        names = sorted(name for name in self._objects if name.startswith(prefix) and name > prefix + after)
        for first in range(0, len(names) or 1, PAGE_KEYS):
            _check(self._weather())
            yield {name: len(self._objects[name]) for name in names[first : first + PAGE_KEYS]}

    def delete(self, name: str) -> None:
        self._way.changes.append(name)
        _check(self._weather())
        self._objects.pop(name, None)

    def _weather(self) -> Weather:
        weather, rng = self._way.weather(self._name), self._way.rng
        return rng.choice(_FLAKES) if weather is Weather.FLAKY and rng.random() < FLAKY_SHARE else weather


def _check(weather: Weather) -> None:
    if weather in OUTAGES:
        raise ReplyError(*OUTAGES[weather], f"the target answers {weather.value}")
