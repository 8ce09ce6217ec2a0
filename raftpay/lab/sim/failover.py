"""A successor in the simulator: a second cluster, which takes over the ledger from the first.

A standby is filled from the backup early, and follows it under faults of its own. Now and then it starts with a wrong
ledger, as after a bad copy. Later the operator lets it take over, by a switch or by a promotion; or he restores the
backup and opens that. He does what the errors tell him. Before a promotion or restore the first cluster is cut off from
the target, which needs a lease, or it is stopped; afterwards it comes back. Payers have the addresses of both clusters,
and one straggler only those of the first. It must hold that
1. once the successor may open, the first cluster acknowledges nothing that it lacks, and in the end closes its ledger;
2. the successor has everything up to the time that it names, and nothing later of the first cluster's; payers are told
   so, and what `raftpay reconcile` lists is what is missing;
3. with a lease, all that is missing was acknowledged within one lease, unless the target has lost log blocks;
4. a wrong ledger is noticed;
5. everything else that must hold of a cluster, with the payers of before.

An armed standby needs no operator: see armed_standby.py. Called by simulation.py.
"""

import asyncio
import random
import re
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import count
from typing import Final

from raftpay.backup.rebuild import RebuiltLedger
from raftpay.errors import NotCommitted, OutcomeUnknown, Rejected
from raftpay.lab.sim.armed_standby import AFTER_DECISION_S, QUIET_PERIOD_S, ArmedStandby
from raftpay.lab.sim.backup_scenario import STANDBY_CONFIG, BackupSite, ScenarioEnding, SimBackup
from raftpay.lab.sim.clients import ClientProcess
from raftpay.lab.sim.cluster import SimCluster, program_for, restored_cluster
from raftpay.lab.sim.fault_plan import AT_THE_END_S, Fault, draw_fault_plan
from raftpay.lab.sim.linearizability import FOUNDED
from raftpay.lab.sim.object_store import EVERYONE
from raftpay.lab.sim.settings import client_address
from raftpay.lab.sim.workload import Workload
from raftpay.ledger import AUDIT_ACCOUNT, QUERY_LIMIT_MAX, Ledger, TransferQuery
from raftpay.ledger.types import Account
from raftpay.protocol import EpochInfo
from raftpay.raft.configurations import BOOTSTRAP_INDEX
from raftpay.reconcile.comparison import pages

NODES: Final = 3
FILLED_S: Final = 1.5
SWITCHED_S: Final = (3.0, 5.0)
# Earlier, because the successor waits for the lease.
DISASTER_S: Final = (2.0, 3.0)
# In this share of promotions no fault strikes the standby while it waits: each new leader begins to wait again.
PEACEFUL: Final = 0.7
WAITED_S: Final = 13.0
CLOSING_S: Final = 4.0
# In the plan of faults, this stands for the moment at which an armed standby decides. No run lasts so long.
DECIDED_S: Final = 1000.0
DRIFT: Final = 0.02
# The first cluster must have been silent for so long before a restored one opens.
SILENCE_S: Final = 30.0
# The operator gives the first cluster so long to repair a gap in its backup.
WAIT_TIMEOUT_S: Final = 15.0
# After the opening, until the first cluster is started again; and from then until it reaches the target.
BACK_S: Final = (0.0, 2.0)
RETRY_S: Final = 0.2
STRAGGLER_S: Final = 0.5
# What errors advise.
ANEW: Final = "restore this standby anew"
WAIT: Final = "does not repair that"
RESTORE: Final = "restore without [standby]"
REPLACE: Final = re.compile("raftpay open --replace ([0-9a-f]+)")


class SimStandby:
    """first: the cluster that it takes over from. names: of its nodes.

    cluster: None until its directories are filled. epoch: with which its ledger was opened; None before.
    is_restored: it follows nobody, and is opened with `raftpay open`.
    _is_wrong: its ledger is not that of the first cluster, and nobody has noticed.
    _replaces: what the operator has been told to give to --replace. _advised_s: since then he has seen some advice.
    """

    def __init__(self, seed: int, first: SimCluster, backup: SimBackup, *, number: int) -> None:
        """number: of its first node."""
        self._rng = random.Random(f"standby {seed}")
        self._first, self._backup, self._scenario = first, backup, backup.scenario
        self._schedule, self._trace = first.world.schedule, first.world.invariants.trace
        self.is_used = backup.scenario.ending is not ScenarioEnding.KEPT
        self.names = [f"n{number + place}" for place in range(NODES)] if self.is_used else []
        self.planned: list[Fault] = []
        self.cluster: SimCluster | None = None
        self.epoch: EpochInfo | None = None
        self.is_restored = backup.scenario.ending is ScenarioEnding.RESTORE
        self._programs: list[ClientProcess] = []
        self._begun, self._has_drift = FOUNDED, False
        self._is_wrong, self._is_over, self._is_back = backup.scenario.is_wrong, False, False
        self._replaces: int | None = None
        self._advised_s: float | None = None
        self.unattended = ArmedStandby(seed, first, backup, lambda: self.cluster)

    @property
    def addresses(self) -> list[str]:
        return [client_address(name) for name in self.names]

    @property
    def waits_s(self) -> float:
        """How long it may take to open, beyond what any cluster needs to recover."""
        scenario, lease_s = self._scenario, self._scenario.lease_s or 0.0
        waits_s = scenario.noticed_s + lease_s + CLOSING_S + 2 * BACK_S[1] if scenario.accepts_loss else 0.0
        waits_s += 3 * QUIET_PERIOD_S * scenario.is_armed
        if self.is_used and (self.is_restored or self._backup.has_lost or self._advised_s is not None):
            return waits_s + WAIT_TIMEOUT_S + SILENCE_S + lease_s
        return waits_s

    def draw_faults(self, kinds: Sequence[str], *, number: int, last_s: float) -> None:
        """Its own, numbered from there on."""
        if self.is_used:
            drawn = draw_fault_plan(self._rng, kinds, first_s=FILLED_S, last_s=last_s)
            self.planned = [replace(fault, number=number + fault.number) for fault in drawn]
        if self._scenario.accepts_loss and self._rng.random() < PEACEFUL:
            self.planned = [fault for fault in self.planned if not DISASTER_S[1] < fault.at_s < WAITED_S]
        if self._scenario.is_armed:
            self._has_drift = "clock" in kinds
            later = draw_fault_plan(self._rng, kinds, first_s=DECIDED_S, last_s=DECIDED_S + AFTER_DECISION_S)
            self.planned += [
                replace(fault, number=number + len(drawn) + fault.number) for fault in later if fault.lasts_s
            ]

    def begin(self, workload: Workload) -> None:
        if self.is_used:
            self._client_history, workload.heirs = workload.client_history, self.addresses
            # There must be something to fill it from.
            self._backup.route.is_sound = True
            if not self.is_restored:
                self._schedule.after(FILLED_S, self._fill)
            times_s = DISASTER_S if self._scenario.accepts_loss else SWITCHED_S
            self._schedule.after(self._rng.uniform(*times_s), self._strike)

    def close(self) -> None:
        """Leave no task behind."""
        if self.cluster is not None:
            self.cluster.close()
        for program in self._programs:
            program.loop.die()

    # ---- filling

    def _fill(self) -> None:
        """Fill its directories as `raftpay restore` does, and start its nodes."""
        with self._backup.rebuilt(self._backup.objects, accepts_gap=self.is_restored) as state:
            cluster = None if isinstance(state, str) else self._try_fill(state)
        if cluster is None:
            # With the first cluster gone, nothing else would ever make the backup restorable.
            if EVERYONE in self._backup.route.cuts:
                self._backup.undelete()
            self._schedule.after(RETRY_S if not self._backup.has_lost else 5 * RETRY_S, self._fill)
            return
        self.cluster, self._backup.route.is_sound = cluster, self._is_over or not self._scenario.healthy_weight
        self._client_history.has_lost_writes = self._client_history.has_lost_writes or self.is_restored
        cluster.start()
        if not self._is_over:
            cluster.faults.start([fault for fault in self.planned if fault.at_s > self._schedule.now_s])
        self._schedule.after(RETRY_S, self._look, cluster)

    def _try_fill(self, state: RebuiltLedger) -> SimCluster | None:
        """None if there is next to nothing in the backup yet."""
        ledger, route = state.replica.ledger, self._backup.new_route()
        # Nobody compares the ledgers of an idle cluster for ten seconds.
        self._is_wrong = self._is_wrong and not self._is_over
        if state.index <= BOOTSTRAP_INDEX or (self._is_wrong and not ledger.account_count):
            return None
        if self._is_wrong:
            ledger._tables.accounts.limits[0] += 1
        site = BackupSite(
            route,
            standby=STANDBY_CONFIG,
            on_open=self._opening,
            has_own_clocks=self._scenario.is_armed,
            suspend=self._scenario.suspend,
        )
        if self.is_restored:
            site = BackupSite(route, self._backup.config, knock=self._knock, on_open=self._opening)
        cluster = restored_cluster(self._first.world, state, self.names, site, self._rng)
        for member in cluster.members if self._has_drift else ():
            member.clock_drift = DRIFT
        self._begun = state.index, state.replica.machine.epoch
        self._trace.note("restored" if self.is_restored else "standby", state.index, f"is_wrong={self._is_wrong}")
        return cluster

    def _knock(self, address: str) -> bool | None:
        """A site that is cut off from the target is cut off from the restored cluster too."""
        return (
            None
            if EVERYONE in self._backup.route.cuts and not self._scenario.is_stopped
            else self._first.knock(address)
        )

    def _look(self, cluster: SimCluster) -> None:
        """The operator looks at `raftpay standby status`, and does what it says."""
        if cluster is not self.cluster or self.epoch is not None or self.is_restored:
            return
        processes = [member.process for member in cluster.members]
        followings = [
            process.node.service.reporter.following()
            for process in processes
            if process is not None and process.is_open
        ]
        self._heed(cluster, " ".join(info.problem for info in followings if info is not None))
        self._schedule.after(RETRY_S, self._look, cluster)

    def _heed(self, cluster: SimCluster | None, advice: str) -> None:
        """If the advice says so, switch the standby off for good, and fill its directories again."""
        if cluster is None or cluster is not self.cluster or not (ANEW in advice or RESTORE in advice):
            return
        self._advised_s = self._advised_s or self._schedule.now_s
        if WAIT in advice and self._schedule.now_s < self._advised_s + WAIT_TIMEOUT_S:
            return
        self._trace.note("the operator heeds", advice)
        cluster.retire()
        # A first cluster that is gone repairs nothing, so no other standby gets past the gap.
        is_lost = WAIT in advice and EVERYONE in self._backup.route.cuts
        self.cluster, self._is_wrong, self.is_restored = None, False, RESTORE in advice or is_lost
        self._note_name(advice)
        self._fill()

    def _note_name(self, advice: str) -> bool:
        """Whether it tells the operator which cluster to name."""
        if (found := REPLACE.search(advice)) is not None:
            self._replaces = int(found[1], 16)
        return found is not None

    # ---- taking over

    def _strike(self) -> None:
        """The disaster, or the moment of the switch."""
        is_ready = self._backup.shipped_index > BOOTSTRAP_INDEX if self.is_restored else self.cluster is not None
        if not is_ready or self._is_wrong:
            self._schedule.after(RETRY_S, self._strike)
            return
        scenario, world = self._scenario, self._first.world
        self._trace.note(
            "takes over", scenario.ending.name, f"is_stopped={scenario.accepts_loss and scenario.is_stopped}"
        )
        self._programs = [
            program_for(world, "127.0.0.3:1", self.names, self._rng),
            program_for(world, "127.0.0.3:2", world.names, self._rng),
        ]
        if scenario.is_armed:
            operator = self._programs[0]
            operator.begin(lambda: self.unattended.arm(operator.client, self._cut_off, self._trouble))
        else:
            self._cut_off()

    def _trouble(self) -> None:
        """An armed standby has just decided."""
        if self.cluster is not None and not self._is_over:
            self.cluster.world.site.route.is_sound = not self._scenario.healthy_weight
            shift_s, later = (
                self._schedule.now_s - DECIDED_S,
                [one for one in self.planned if DECIDED_S <= one.at_s < AT_THE_END_S],
            )
            self.cluster.faults.start([replace(one, at_s=one.at_s + shift_s) for one in later])

    def _cut_off(self) -> None:
        scenario = self._scenario
        self._programs[1].begin(self._straggle)
        if scenario.accepts_loss:
            self._backup.route.cuts[EVERYONE] = scenario.cut
            if scenario.is_stopped:
                self._first.switch_off()
            elif scenario.suspend is not None:
                self._first.suspend(scenario.suspend)
        self._schedule.after(scenario.noticed_s if scenario.accepts_loss else 0.0, self._act)

    def _act(self) -> None:
        if self._scenario.ending is ScenarioEnding.RESTORE:
            self._fill()
        self._programs[0].begin(self._succeed)

    async def _straggle(self) -> None:
        """A payer who knows only the first cluster. linearizability.py checks what he is told."""
        for number in count():
            if self._is_back:
                return
            with suppress(NotCommitted, OutcomeUnknown, Rejected):
                await self._programs[1].client.create_accounts([Account(f"s{number}", "EUR")], deadline_s=STRAGGLER_S)
            await asyncio.sleep(STRAGGLER_S)

    def _opening(self, time: int) -> None:
        self._first.world.history.close(time)
        self._client_history.has_lost_writes = self._scenario.accepts_loss or self.is_restored

    async def _succeed(self) -> None:
        client = self._programs[0].client
        while self.epoch is None:
            cluster = self.cluster
            try:
                if self.is_restored:
                    await client.open_books(replaces=self._replaces, deadline_s=1.0)
                elif self.unattended.needs_operator:
                    await client.take_over(accepts_loss=self._scenario.accepts_loss, deadline_s=1.0)
                elif (await client.status(deadline_s=1.0)).standing != "live":
                    await asyncio.sleep(RETRY_S)
                    continue
                self.epoch = (await client.opening()).epoch
            except (NotCommitted, OutcomeUnknown):
                await asyncio.sleep(RETRY_S)
            except Rejected as error:
                if RESTORE in str(error) or ANEW in str(error):
                    self._schedule.after(0.0, self._heed, cluster, str(error))
                elif cluster is self.cluster and not self._note_name(str(error)):
                    raise
                await asyncio.sleep(RETRY_S)
        self._trace.note("took over", self.epoch)
        self._schedule.after(self._rng.uniform(*BACK_S), self._come_back)

    def _come_back(self) -> None:
        self._first.switch_on()
        self._schedule.after(self._rng.uniform(*BACK_S), self._reconnect)

    def _reconnect(self) -> None:
        self._backup.route.cuts.pop(EVERYONE, None)
        self._is_back = True

    # ---- the end

    def stop_faults(self) -> None:
        self._is_over = True
        if self.cluster is not None:
            self.cluster.faults.stop()

    def states(self) -> str:
        """Where it stands, for a report."""
        return "" if self.cluster is None else f"; the standby: {self.cluster.states()}, opened: {self.epoch}"

    def is_caught_up(self) -> bool:
        """It has taken over, and all its nodes have everything."""
        return not self.is_used or (self._is_back and self.cluster is not None and self.cluster.is_caught_up())

    def unrepaired(self) -> list[str]:
        """What has to be repaired or noticed yet."""
        if self.cluster is None:
            return []
        processes = [member.process for member in self._first.present()]
        is_open = any(
            process is not None and process.is_open and process.replica.machine.epoch.is_open for process in processes
        )
        return ["the first cluster: its ledger is open"] * is_open + self.cluster.unrepaired()

    def check(self, first: Ledger) -> tuple[Ledger, set[str]]:
        """The books with which payers go on, and the ids of the transfers that they lack.

        first: everything that was committed by the first cluster.
        """
        if self.cluster is None or self.epoch is None:
            return first, set()
        lost = set()
        world = self.cluster.world
        world.history.inherit(self._first.world.history, self.epoch.time)
        ledger = world.history.audit(world.invariants.committed, world.invariants.restored_digests, self._begun)
        self.cluster.check_books(ledger.state_digest())
        for records in pages(first.query_transfers, TransferQuery(limit=QUERY_LIMIT_MAX)):
            kept = ledger.lookup_transfers([record.id for record in records])
            for then, now in zip(records, kept, strict=True):
                is_kept = now is not None and now.timestamp == then.timestamp
                if now is None:
                    lost.add(then.id)
                # An act has its time in its id, and the timestamp of the entry before it.
                time = int(then.id.split()[1]) if then.debit_account == AUDIT_ACCOUNT else then.timestamp
                if is_kept != (time <= self.epoch.time):
                    raise self._trace.violated(
                        "a standby has what was paid before the time that it names",
                        f"that is {self.epoch.time}; of {then} it has {now}",
                    )
        self._backup.check_missing(first, ledger)
        self._backup.check_lease(self._first.world.history, self.epoch.time)
        return ledger, lost
