"""The ways to inject each fault. Training uses one set, and the held-out runs another that it has never seen."""

import os
import random
import signal
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from typing import Final, NamedTuple

from bench.doctor import wires
from bench.doctor.site import Site
from raftpay.health.findings import Cause
from raftpay.local.sickness import Sickness

_QUOTAS: Final = Path("/sys/fs/cgroup/cpu")
_PERIOD_US: Final = 100_000

# The weakest and the strongest fault. The weakest makes its part at least three times slower than on a local cluster:
# ms added to each fsync; percent of the processor time; ms added each way; percent of the packets.
STRENGTHS: Final = {
    Cause.SLOW_DISK: (4.0, 100.0),
    Cause.STARVED_CPU: (33.0, 5.0),
    Cause.SLOW_LINK: (2.0, 50.0),
    Cause.LOSSY_LINK: (2.0, 15.0),
}


class Way(NamedTuple):
    """inject: the node is sick, with that strength, for as long as the context lasts."""

    name: str
    cause: Cause
    inject: Callable[[Site, str, float], AbstractContextManager[None]]


def _inside(sickness: Callable[[float], Sickness]) -> Callable[[Site, str, float], AbstractContextManager[None]]:
    @contextmanager
    def inject(site: Site, name: str, strength: float) -> Iterator[None]:
        site.cluster.slow(name, sickness(strength))
        yield
        site.cluster.cure(name)

    return inject


def _on_wire(*, is_loss: bool) -> Callable[[Site, str, float], AbstractContextManager[None]]:
    @contextmanager
    def inject(site: Site, name: str, strength: float) -> Iterator[None]:
        host, hosts = site.hosts[name], list(site.hosts.values())
        site.orders.send(wires.Order(host, loss=strength / 100) if is_loss else wires.Order(host, strength / 1000))
        if not site.has_proxy:
            wires.divert("add", host, hosts)
        yield
        site.orders.send(wires.Order())
        if not site.has_proxy:
            wires.divert("del", host, hosts)

    return inject


@contextmanager
def _preloaded(site: Site, name: str, delay_ms: float) -> Iterator[None]:
    order = site.folder / str(site.pid(name))
    order.write_text(str(round(delay_ms * 1000)))
    yield
    order.unlink()


@contextmanager
def _stopped(site: Site, name: str, percent: float) -> Iterator[None]:
    pid, period_s, ended = site.pid(name), random.uniform(0.03, 0.25), threading.Event()

    def stutter() -> None:
        while not ended.wait(period_s * percent / 100):
            os.kill(pid, signal.SIGSTOP)
            time.sleep(period_s * (1 - percent / 100))
            os.kill(pid, signal.SIGCONT)

    thread = threading.Thread(target=stutter)
    thread.start()
    try:
        yield
    finally:
        ended.set()
        thread.join()


@contextmanager
def _rationed(site: Site, name: str, percent: float) -> Iterator[None]:
    """A quota of that share of what the node has been using; a larger one would not slow it. The least is 1 %."""
    pid = site.pid(name)
    lines = Path(f"/proc/{pid}/cgroup").read_text().splitlines()
    home = _QUOTAS / next(line.split(":")[2][1:] for line in lines if "cpu" in line.split(":")[1].split(","))
    group = home / f"raftpay-doctor-{pid}"
    group.mkdir()
    try:
        (group / "cpu.cfs_quota_us").write_text(str(max(1000, round(site.cpu_of(name) * percent / 100 * _PERIOD_US))))
        (group / "cgroup.procs").write_text(str(pid))
        yield
    finally:
        for member in (group / "cgroup.procs").read_text().split():
            (home / "cgroup.procs").write_text(member)
        group.rmdir()


TRAINING: Final = [
    Way("local slow --disk", Cause.SLOW_DISK, _inside(lambda ms: Sickness(disk_ms=ms))),
    Way("local slow --cpu", Cause.STARVED_CPU, _inside(lambda percent: Sickness(cpu_percent=percent))),
    Way("local slow --link", Cause.SLOW_LINK, _inside(lambda ms: Sickness(link_ms=ms))),
    Way("local slow --loss", Cause.LOSSY_LINK, _inside(lambda percent: Sickness(loss_percent=percent))),
    Way("delayed packets", Cause.SLOW_LINK, _on_wire(is_loss=False)),
    Way("dropped packets", Cause.LOSSY_LINK, _on_wire(is_loss=True)),
    # Only where version 1 of cgroups is mounted.
    *([Way("cgroup quota", Cause.STARVED_CPU, _rationed)] if _QUOTAS.is_dir() else []),
]
HELD_OUT: Final = [
    Way("preloaded library", Cause.SLOW_DISK, _preloaded),
    Way("SIGSTOP", Cause.STARVED_CPU, _stopped),
    Way("delaying proxy", Cause.SLOW_LINK, _on_wire(is_loss=False)),
    Way("stalling proxy", Cause.LOSSY_LINK, _on_wire(is_loss=True)),
]
