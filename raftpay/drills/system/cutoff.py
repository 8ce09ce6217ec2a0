"""`raftpay drill system cutoff`: the primary loses the backup target and keeps running, and its standby takes over.

The standby is armed with `--admit`, so the shop goes on at once with holds whose last changes are lost. The primary
needs a lease for this, which would stop the payments that the other disasters are to lose. So this one runs alone.
"""

import json
import random
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

from raftpay.drills.judge import finding
from raftpay.drills.payers import Payers
from raftpay.drills.report import DrillLog
from raftpay.drills.system import CUTOFF, DISASTERS
from raftpay.drills.system.orders import InterruptedHolds, interrupted_holds
from raftpay.drills.system.rehearsal import Rehearsal, running_system
from raftpay.drills.system.sites import SITE_TIMEOUT_S, AutomationTimes, wait_until
from raftpay.drills.system.verdict import listed_outcomes, no_split_brain
from raftpay.errors import LocalClusterError

_CUTOFF_STEP: Final = 22
_DIRECT_PER_S: Final = 10


def drill_cutoff(
    times: AutomationTimes, seed: int, folder: Path, drill_log: DrillLog, say: Callable[[str], None]
) -> None:
    holds = interrupted_holds()
    with (
        running_system(folder, drill_log, times) as system,
        system.rehearsal(f"1. {CUTOFF}", random.Random(seed), _CUTOFF_STEP) as now,
    ):
        say(f"1. {CUTOFF}: {DISASTERS[CUTOFF]}")
        now.pay()
        now.shop.finish()
        now.shop.send(holds.before)
        with now.strike(CUTOFF, now.sites.live.name):
            direct = _fail_over(now, holds, times)
            _reconcile(now, holds, direct)
            now.verify()


def _fail_over(now: Rehearsal, holds: InterruptedHolds, times: AutomationTimes) -> Payers:
    """Cut the primary off, and go on at the standby. Returns a client that has kept trying to pay at the primary."""
    old, new = now.sites.live, now.sites.other
    certificate = old.cluster.config.certificate
    with Payers(
        old.addresses, currency="XTS", per_s=_DIRECT_PER_S, tasks=1, batch=1, certificate=certificate
    ) as direct:
        direct.wait_for_more(1)
        old.unmount()
        cut_at = time.monotonic()
        now.shop.send(holds.lost)
        if not wait_until(
            lambda: new.leader().epoch.is_open, timeout_s=times.silence_s + times.lease_s + SITE_TIMEOUT_S
        ):
            raise LocalClusterError(f"{new.name} has not promoted itself: {new.leader().following}")
        opened_at = time.monotonic()
        now.sites.swap()
        now.count_loss()
        now.shop.send(holds.after)
        now.findings.append(finding("nobody typed a command", old.commands + new.commands, "since arming"))
        now.check_new_token()
        direct.check()
    now.findings += [
        finding("the old primary kept running", old.cluster.died(), "all its nodes"),
        no_split_brain([ack.at_s for ack in direct.acks], cut_at=cut_at, opened_at=opened_at),
    ]
    return direct


def _reconcile(now: Rehearsal, holds: InterruptedHolds, direct: Payers) -> None:
    """The old site rejoins first, so `reconcile` has to find the data that its nodes have set aside."""
    live = now.sites.live
    now.sites.rejoin()
    options = [*(f"--old={disk}" for disk in now.sites.other.disks()), "--apply", "--yes", "--json"]
    done = live.run("reconcile", *options, codes=(0, 1))
    now.findings += listed_outcomes(holds.outcomes, json.loads(done.stdout), done.returncode)
    now.shop.send(holds.refunds)
    live.run("reconcile", *options, *(f"--skip={one['id']}" for one in json.loads(done.stdout)["left"]))
    now.shop.forget({id_ for id_, outcome in holds.outcomes.items() if outcome != "brought_back"})
    ids = [direct.transfer(number).id for number in direct.acknowledged()]
    missing = [id_ for id_, found in zip(ids, live.node_reader().transfers(ids), strict=True) if found is None]
    now.findings.append(
        finding("what was paid at the old primary is back", missing, f"{len(ids):,} transfers", "missing")
    )
