"""`raftpay drill harmless`: everyday events, on which neither a spare nor an armed standby may act."""

import random
import time
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final

from raftpay.client import Client
from raftpay.drills.judge import DrillFinding, finding
from raftpay.drills.report import DrillLog
from raftpay.drills.system import EVENTS
from raftpay.drills.system.rehearsal import Rehearsal, running_system
from raftpay.drills.system.sites import CLUSTER_ID, SITE_TIMEOUT_S, SPARE, AutomationTimes, DrillSites, wait_until
from raftpay.ledger import Account, Transfer
from raftpay.local.sickness import Sickness
from raftpay.recovery.arming import ArmingRecord
from raftpay.recovery.stores.store import open_store

_HARMLESS_STEP: Final = 11
_BULK: Final = 20_000
_PARTITION_S: Final = (3.0, 8.0)
# Of the silence, or of the time after which a voter is replaced.
_LONGER: Final = 1.3
_SHORTER: Final = 0.3


def drill_harmless(
    times: AutomationTimes, seed: int, folder: Path, drill_log: DrillLog, say: Callable[[str], None], *, minutes: float
) -> None:
    """No event begins after so many minutes, or after the first automatic step."""
    rng, wrong = random.Random(seed), list[str]()
    with running_system(folder, drill_log, times) as system, system.rehearsal("", rng, _HARMLESS_STEP) as now:
        now.pay()
        events, began_at = _Events(now, times, rng), time.monotonic()
        for kind in _shuffled(rng):
            if wrong or (passed_s := time.monotonic() - began_at) > 60 * minutes:
                break
            say(f"{passed_s:.0f} s: {EVENTS[kind]}")
            with now.strike(kind, now.sites.live.name):
                getattr(events, kind)()
                if not (wrong := automatic_steps(now.sites)):
                    now.pay()
        wrong = wrong or automatic_steps(now.sites)
        counts = ", ".join(f"{count} {kind}" for kind, count in Counter(one.kind for one in drill_log.strikes).items())
        now.findings.append(finding("no voter was replaced, and no standby promoted", wrong, counts))
        if not wrong:
            is_ready = wait_until(now.sites.is_armed)
            now.findings.append(DrillFinding("spare and standby are still ready to act", is_ready, str(times)))
            now.verify()


def _shuffled(rng: random.Random) -> Iterator[str]:
    while True:
        yield from rng.sample(list(EVENTS), k=len(EVENTS))


def automatic_steps(sites: DrillSites) -> list[str]:
    """Those that were taken or begun so far."""
    _, arming = ArmingRecord(open_store(sites.other.target), CLUSTER_ID).read()
    logged = [f"{step.step}: {step.evidence}" for step in sites.live.leader().automatic]
    return [*logged, *[f"{SPARE} votes"] * (SPARE in sites.live.voters()), *filter(None, [arming.decision])]


class _Events:
    """A method for each of EVENTS."""

    def __init__(self, now: Rehearsal, times: AutomationTimes, rng: random.Random) -> None:
        self._live, self._other, self._times, self._rng = now.sites.live, now.sites.other, times, rng

    def restarts(self) -> None:
        for site in (self._live, self._other):
            for name in site.cluster.names:
                if self._rng.random() < 0.5:
                    site.cluster.stop_node(name)
                else:
                    site.cluster.kill(name)
                site.cluster.start_node(name)
                site.cluster.wait_answer(name, timeout_s=SITE_TIMEOUT_S)
                site.wait_applied(name)

    def bulk(self) -> None:
        name, certificate = f"bulk-{self._rng.getrandbits(32):08x}", self._live.cluster.config.certificate
        with Client(self._live.addresses, certificate=certificate, deadline_s=SITE_TIMEOUT_S) as client:
            client.create_accounts([Account(f"{name}:{side}", "XTS") for side in "ab"])
            client.create_transfers([Transfer(f"{name}-{n}", f"{name}:a", f"{name}:b", 1) for n in range(_BULK)])

    def partition(self) -> None:
        """As over TCP, what was sent meanwhile arrives afterwards."""
        for name in (self._live.leader().name, self._rng.choice(self._live.cluster.names)):
            lasts_s = min(self._rng.uniform(*_PARTITION_S), _SHORTER * self._times.replace_after_s)
            self._live.cluster.slow(name, Sickness(link_ms=1000 * lasts_s))
            time.sleep(lasts_s)
            self._live.cluster.cure(name)
            self._live.wait_applied(name)

    def outage(self) -> None:
        """The worst order: the standby sees the target again before the first site does."""
        self._other.unmount(waits=False)
        self._live.unmount(waits=False)
        time.sleep(_LONGER * self._times.silence_s)
        self._other.mount()
        time.sleep(_SHORTER * self._times.silence_s)
        self._live.mount()

    def maintenance(self) -> None:
        self._live.run("maintenance", "--for=7d")
        self._live.cluster.stop()
        time.sleep(_LONGER * self._times.silence_s)
        self._live.start_nodes()
        self._live.run("maintenance", "--end")
