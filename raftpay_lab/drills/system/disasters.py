"""The disaster scenarios of `raftpay drill system`, each with the recovery that docs/runbook.md prescribes.

Each scenario starts and ends with a primary site and a standby that follows it, so they can run in any order.

A *site* is a zone with its own cluster, gateway and relay. `sites.live` is the primary and `sites.other` the standby,
and `site.run` types a `raftpay` command there, as an operator would. Each scenario gets a `Rehearsal` (rehearsal.py),
through which it lets the drill's application, the *shop*, pay, and which collects the findings.
`site.unmount` cuts a site off from the backup target, and `site.mount` connects it again. `rehearsal.notice` waits
until `raftpay status` at a site reports a health condition, and fails the drill if it does not.
"""

import json
import random
import re
import shutil
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

from raftpay.admin.cluster_files import IDENTITY_NAME
from raftpay_lab.drills.report import DrillLog
from raftpay_lab.drills.system import DISASTERS
from raftpay_lab.drills.system.checks import copy_refused, few_commands, left_out, taken_over
from raftpay_lab.drills.system.rehearsal import Rehearsal, running_system
from raftpay_lab.drills.system.shop import FLOAT, SUPPLIER
from raftpay_lab.drills.system.sites import SITE_TIMEOUT_S

# The range for how many payments the shop makes between two drill steps. It allows one order from each customer.
_STEP: Final = (22, 44)


def drill_system(
    kinds: Sequence[str], seed: int, folder: Path, drill_log: DrillLog, say: Callable[[str], None]
) -> None:
    """Start a payment system in this folder, and run the disasters in `kinds`, stopping after the first that fails."""
    rng = random.Random(seed)
    with running_system(folder, drill_log) as system:
        for number, kind in enumerate(kinds, start=1):
            say(f"{number}. {kind}: {DISASTERS[kind]}")
            with system.rehearsal(f"{number}. {kind}", rng, rng.randint(*_STEP)) as rehearsal:
                rehearsal.pay()
                rehearsal.export()
                with rehearsal.strike(kind, rehearsal.sites.live.name):
                    _SCENARIOS[kind](rehearsal, rng)
                    rehearsal.check_calm()
            if not all(check.is_good for check in rehearsal.findings):
                break


def _switch_and_back(rehearsal: Rehearsal, _: random.Random) -> None:
    """Switch over to the standby as planned, and then back to the first site."""
    sites = rehearsal.sites
    # Both sites record their commands in one list, so that they are counted together.
    commands = sites.live.commands = sites.other.commands = []
    for is_switching_back in (False, True):
        sites.other.run("standby switch", "--yes")
        sites.swap()
        rehearsal.check_new_token()
        rehearsal.notice(sites.other, "ledger_closed")
        rehearsal.pay()
        if is_switching_back:
            rehearsal.verify()
        sites.rejoin()
    rehearsal.findings.append(few_commands(commands))


def _lose_site(rehearsal: Rehearsal, rng: random.Random) -> None:
    """Lose the primary site, promote the standby, and make the lost site the new standby."""
    _lose_primary_and_promote(rehearsal, rng)
    rehearsal.verify()
    rehearsal.findings.append(few_commands(rehearsal.sites.live.commands))
    rehearsal.sites.rejoin()


def _old_site_returns(rehearsal: Rehearsal, rng: random.Random) -> None:
    """Promote the standby, and then bring the lost primary back. No payment may go astray while both run."""
    _lose_primary_and_promote(rehearsal, rng)
    old = rehearsal.sites.other
    # Restart the old site while it still cannot reach the backup target, so it does not know that it was replaced.
    old.start_nodes()
    rehearsal.sites.start_programs(old)
    rehearsal.check_new_token()
    rehearsal.pay()
    old.mount()
    rehearsal.notice(old, "ledger_closed")
    rehearsal.pay()
    rehearsal.verify()
    rehearsal.sites.rejoin()


def _lose_primary_and_promote(rehearsal: Rehearsal, rng: random.Random) -> None:
    """Kill the primary site with payments that are in no backup, promote the standby, and reconcile the loss."""
    old = rehearsal.sites.live
    new = rehearsal.sites.other
    old.unmount()
    _make_payments_to_lose(rehearsal, rng)
    old.lose()
    rehearsal.notice(old, "no_quorum")
    rehearsal.sites.swap()
    new.commands.clear()
    new.run("standby promote", "--accept-loss")
    rehearsal.reconcile(old.disks())
    rehearsal.pay()


def _undo_mistake(rehearsal: Rehearsal, rng: random.Random) -> None:
    """Make a wrong payment, restore the ledger to just before it, and bring back all later payments except that one."""
    live = rehearsal.sites.live
    mistake = f"mistake-{rng.getrandbits(32):08x}"
    live.run("transfer", FLOAT, SUPPLIER, "1000000.00", "--id", mistake)
    _make_payments_to_lose(rehearsal, rng)
    live.wait_backed_up()
    live.cluster.stop()
    disks = live.move_disks_aside()
    file = live.cluster.config_path
    # A cluster that was once a standby still has that section in its file, and would be restored as a standby.
    file.write_text(re.sub(r"\[standby\][^\[]*", "", file.read_text()))
    live.restore("--before", mistake)
    _open_ledger(rehearsal)
    omitted = rehearsal.reconcile(disks, "--mistake", mistake, "--unaffected", FLOAT, "--unaffected", SUPPLIER)
    rehearsal.findings.append(left_out(mistake, omitted))
    _verify_and_reattach_standby(rehearsal)


def _lose_quorum(rehearsal: Rehearsal, rng: random.Random) -> None:
    """Lose two of three disks in the worst case: the backup has stalled, and the surviving disk was behind."""
    live = rehearsal.sites.live
    live.unmount()
    rehearsal.pay()
    survivor = rng.choice(sorted(set(live.cluster.names) - {live.leader().name}))
    live.wait_applied(survivor)
    live.cluster.kill(survivor)
    _make_payments_to_lose(rehearsal, rng)
    live.cluster.kill_all()
    for name in set(live.cluster.names) - {survivor}:
        shutil.rmtree(live.cluster.config.node(name).data)
    rehearsal.notice(live, "no_quorum")
    live.mount()
    (disk,) = live.move_disks_aside()
    plan = disk.with_name("recovery-plan.json")
    live.run("recover plan", disk, "--identity", IDENTITY_NAME, "--out", plan)
    live.run("recover apply", plan, "--identity", IDENTITY_NAME)
    live.start_nodes()
    _open_ledger(rehearsal)
    # No disk has the lost payments, so the shop repeats those that were answered after the time that the plan names.
    rehearsal.send_again(json.loads(plan.read_bytes())["complete_until"])
    _verify_and_reattach_standby(rehearsal)


def _make_payments_to_lose(rehearsal: Rehearsal, rng: random.Random) -> None:
    """Make payments that the disaster will lose. The webhook receiver, and sometimes the export, sees some first."""
    rehearsal.pay()
    if rng.random() < 0.5:
        rehearsal.export()
    rehearsal.shop.rush(rng.randint(*_STEP))


def _open_ledger(rehearsal: Rehearsal) -> None:
    rehearsal.notice(rehearsal.sites.live, "ledger_unopened")
    rehearsal.sites.live.run("open", "--yes")


def _verify_and_reattach_standby(rehearsal: Rehearsal) -> None:
    """Verify the recovered cluster. Then make the standby follow it instead of the cluster that was lost."""
    rehearsal.pay()
    rehearsal.verify()
    rehearsal.notice(rehearsal.sites.other, "standby_orphaned")
    rehearsal.sites.rejoin()


def _test_copy(rehearsal: Rehearsal, _: random.Random) -> None:
    """Restore a test copy at the third site, and check that production's relay and export refuse to work with it."""
    sites = rehearsal.sites
    lab = rehearsal.sites.lab
    sites.clone(lab, "--copy")
    lab.run("open", "--yes")
    rehearsal.notice(lab, "test_copy")
    lab.run("transfer", FLOAT, SUPPLIER, "1000000.00", "--id", "only-a-test")
    tried = [
        lab.run("relay", *sites.relay_options(lab), codes=(0, 1, 2)),
        lab.run("export", "--to", rehearsal.system.export_target, codes=(0, 1, 2)),
    ]
    rehearsal.findings.append(copy_refused(tried))
    rehearsal.pay()
    rehearsal.verify()
    lab.lose()


def _lose_relay_hosts(rehearsal: Rehearsal, _: random.Random) -> None:
    """Destroy the sending relay with its files, then the other relay, and start both anew. No webhook may be lost."""
    sites = rehearsal.sites
    sites.wait_sending()
    # False sorts first, so the site whose relay is sending comes first.
    for site in sorted((sites.live, sites.other), key=lambda site: not site.is_sending()):
        site.kill("relay")
        lost_at = time.monotonic()
        shutil.rmtree(sites.relay_host(site))
        rehearsal.shop.rush(_STEP[0])
        # After the first loss, one relay is left, and must take over.
        if "relay" in (*sites.live.programs, *sites.other.programs):
            rehearsal.system.receiver.wait_for(rehearsal.last_paid_id(), SITE_TIMEOUT_S)
            rehearsal.findings.append(taken_over(time.monotonic() - lost_at))
    rehearsal.shop.finish()
    rehearsal.notice(sites.live, "relay_absent")
    for site in (sites.live, sites.other):
        sites.start_programs(site)
    rehearsal.verify()


_SCENARIOS: Final[dict[str, Callable[[Rehearsal, random.Random], None]]] = {
    "switch": _switch_and_back,
    "site": _lose_site,
    "mistake": _undo_mistake,
    "quorum": _lose_quorum,
    "copy": _test_copy,
    "relay": _lose_relay_hosts,
    "return": _old_site_returns,
}
