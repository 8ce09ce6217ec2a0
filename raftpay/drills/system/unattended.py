"""`raftpay drill system --unattended`: two voters are destroyed, then their site is lost, and nobody types a command.

An operator comes only once payments and webhooks are back: he reconciles, and makes the old site the standby.
"""

import json
import random
import shutil
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

from raftpay.drills.judge import DrillFinding, finding
from raftpay.drills.picture.timeline import TimeSpan
from raftpay.drills.report import DrillLog
from raftpay.drills.system.rehearsal import PaymentSystem, Rehearsal, running_system
from raftpay.drills.system.sites import SITE_TIMEOUT_S, SPARE, AutomationTimes, wait_until
from raftpay.errors import LocalClusterError

# Beyond the silence and the lease.
RESUMED_S_MAX: Final = 15.0
_UNATTENDED_STEP: Final = 22
# Of the lease: for so long the site pays while nothing reaches the backup.
_UNBACKED_SHARE: Final = 0.3

Say = Callable[[str], None]


def drill_unattended(times: AutomationTimes, seed: int, folder: Path, drill_log: DrillLog, say: Say) -> None:
    rng = random.Random(seed)
    with running_system(folder, drill_log, times) as system:
        say("1. Two of three voters are destroyed, one after the other")
        with system.rehearsal("1. voters", rng, _UNATTENDED_STEP) as now:
            _destroy_voters(now, times)
        if all(one.is_good for one in now.findings):
            say("2. The whole site is lost")
            _lose_site(system, times, rng, say)


def _destroy_voters(now: Rehearsal, times: AutomationTimes) -> None:
    live = now.sites.live
    now.pay()
    for is_first in (True, False):
        leader = live.leader()
        voters = [leader.name, *(peer.name for peer in leader.peers if peer.is_voter)]
        victim = next(name for name in voters if name != SPARE)
        with now.strike("voter", victim):
            began_at = time.monotonic()
            live.cluster.kill(victim)
            shutil.rmtree(live.cluster.config.node(victim).data)
            if is_first:
                due = {*voters, SPARE} - {victim}
                if not wait_until(lambda: live.voters() == due, timeout_s=times.replace_after_s + SITE_TIMEOUT_S):  # noqa: B023  used at once
                    raise LocalClusterError(f"the spare has not replaced {victim}")
                after_s = time.monotonic() - began_at
                claim = f"the spare replaces a voter, not before {times.replace_after_s:g} s"
                now.findings.append(
                    DrillFinding(claim, after_s >= times.replace_after_s, f"{victim}, after {after_s:.1f} s")
                )
            now.pay()
    now.verify()


def _lose_site(system: PaymentSystem, times: AutomationTimes, rng: random.Random, say: Say) -> None:
    """The old site's shop reaches only its own gateway, so its orders rest until what they need is back."""
    sites, drill_log = system.sites, system.drill_log
    old, new = sites.live, sites.other
    with system.rehearsal("2. site", rng, _UNATTENDED_STEP, at=[old]) as before:
        before.pay()
        old.unmount()
        drill_log.struck_at, drill_log.disaster = time.monotonic(), f"{old.name} is lost"
        before.shop.rush(_UNATTENDED_STEP, at_most_s=_UNBACKED_SHARE * times.lease_s)
        old.lose()
        sites.swap()
        with system.rehearsal("2. site", rng, _UNATTENDED_STEP) as after:
            _time_return(after, times)
            after.shop.finish()
            system.told += after.told()
            before.shop.surprises += after.shop.surprises
        say("3. An operator reconciles, and makes the old site the standby")
        lost = before.count_loss()
        found = f"{len(lost):,} transfers, from the last {drill_log.lost_age_s:.1f} s"
        before.findings.append(
            DrillFinding("only payments of one lease were lost", drill_log.lost_age_s <= times.lease_s, found)
        )
        before.bring_back(lost, old.disks())
        sites.rejoin()
        before.verify()
        arming = json.loads(old.run("standby status", "--json").stdout)["arming"]
        before.findings.append(DrillFinding("the new standby is not armed", arming is None, f"it follows {new.name}"))


def _time_return(now: Rehearsal, times: AutomationTimes) -> None:
    drill_log, sites, limit_s = now.system.drill_log, now.sites, times.silence_s + times.lease_s + RESUMED_S_MAX
    assert drill_log.struck_at is not None
    if not wait_until(now.last_paid, pause_s=0.05, timeout_s=limit_s + SITE_TIMEOUT_S):
        raise LocalClusterError(f"payments have not resumed at {sites.live.name}: {sites.live.leader().following}")
    drill_log.moments["first_payment"] = paid_at = time.monotonic()
    if not now.system.receiver.wait_for(now.last_paid(), SITE_TIMEOUT_S):
        raise LocalClusterError(f"no webhook told of a payment within {SITE_TIMEOUT_S:g} s")
    for what, at in (("payments over HTTP", paid_at), ("webhooks", time.monotonic())):
        after_s = TimeSpan(drill_log.struck_at, at).length_s
        now.findings.append(
            DrillFinding(f"{what} resume within {limit_s:g} s", after_s <= limit_s, f"after {after_s:.1f} s")
        )
    now.findings.append(finding("nobody typed a command", sites.live.commands + sites.other.commands, "since arming"))
    logged = [step.evidence for step in sites.live.leader().automatic if step.step == "take_over"]
    now.findings.append(DrillFinding("the promotion is logged, with its evidence", len(logged) == 1, "; ".join(logged)))
