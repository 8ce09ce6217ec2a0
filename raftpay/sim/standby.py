"""A standby in the simulator: a second cluster, which follows the backups of the first and takes over from it.

In some of the runs that back up, its directories are filled from the backups, and its nodes start, under faults of
their own. Now and then they start with wrong books, as after a bad copy, and an operator has to fill them again. Later
he lets the standby take over, while payers go on with the addresses of both clusters: by a switch, or by a promotion
while the first cluster does not reach its backups. If the heir then finds a gap in the backups, he restores them and
opens the books instead. It must hold that
1. once the standby may open its books, the first cluster acknowledges nothing that they lack;
2. the new books have everything up to the time that the standby names, and nothing later of the first cluster's; payers
   are told so, and what `raftpay reconcile` lists is what is missing;
3. wrong books are noticed;
4. everything else that must hold of a cluster, with the payers of before; and the first one closes its books.

Called by run.py.
"""

import asyncio
import random
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import Final

from raftpay.errors import NotCommitted, OutcomeUnknown, Rejected
from raftpay.ledger import ACTS, QUERY_LIMIT_MAX, Ledger, TransferQuery
from raftpay.operations import EpochInfo
from raftpay.raft.members import Member
from raftpay.recovery.comparing import pages
from raftpay.recovery.rebuilding import Rebuilt
from raftpay.recovery.restoring import fill
from raftpay.sim.backups import FOLLOWS, LEASE_S, SimStore, Site, Vault
from raftpay.sim.clients import Program
from raftpay.sim.cluster import SimCluster
from raftpay.sim.history import FOUNDED, History
from raftpay.sim.invariants import Invariants
from raftpay.sim.life import NEXT_COMMAND_VERSION
from raftpay.sim.network import Network
from raftpay.sim.node import World
from raftpay.sim.plan import Fault, plan
from raftpay.sim.settings import client_address
from raftpay.sim.talk import Talk
from raftpay.sim.told import Told
from raftpay.sim.workload import Workload

NODES: Final = 3
FILLED_S: Final = 1.5
SWITCHED_S: Final = (3.0, 5.0)
# Earlier, because the standby waits for the lease; and until the operator notices that the first cluster is cut off.
PROMOTED_S: Final = (2.0, 3.0)
NOTICED_S: Final = (0.0, 1.0)
# In this share of promotions no fault strikes the standby while it waits: each new leader begins to wait again.
PEACEFUL: Final = 0.7
WAITED_S: Final = 13.0
CLOSING_S: Final = 4.0
# Until the first cluster then learns of the other.
BACK_S: Final = (0.0, 3.0)
AGAIN_S: Final = 0.2
# Of the standbys.
WRONG: Final = 0.15
# What the operator is told if no standby can take over any more.
RESTORE: Final = "restore without [standby]"


class Standby:
    """first: the cluster that it follows. names: of its nodes.

    cluster: None until its directories are filled. epoch: with which its books were opened; None before.
    _is_wrong: its books are not those of the first cluster, and nobody has noticed.
    _is_restored: the heir was given up, and the cluster in its place follows nobody.
    """

    def __init__(self, seed: int, first: SimCluster, vault: Vault, *, number: int) -> None:
        """number: of its first node."""
        self._rng = random.Random(f"standby {seed}")
        self._first, self._vault, self._trace = first, vault, first.world.invariants.trace
        self.is_used = self._vault.is_followed
        self.names = [f"n{number + place}" for place in range(NODES)] if self.is_used else []
        self.planned: list[Fault] = []
        self.cluster: SimCluster | None = None
        self.epoch: EpochInfo | None = None
        self._operator: Program | None = None
        self._begun = FOUNDED
        self._is_wrong = self._rng.random() < WRONG
        self._is_over = self._is_restored = False

    @property
    def addresses(self) -> list[str]:
        return [client_address(name) for name in self.names]

    @property
    def waits_s(self) -> float:
        """How long it waits before it opens: for the lease of the first cluster, and a little more."""
        return LEASE_S + CLOSING_S if self.is_used and self._vault.accepts_loss else 0.0

    def draw_faults(self, kinds: Sequence[str], *, number: int, last_s: float) -> None:
        """Its own, numbered from there on."""
        if self.is_used:
            drawn = plan(self._rng, kinds, first_s=FILLED_S, last_s=last_s)
            self.planned = [replace(fault, number=number + fault.number) for fault in drawn]
        if self._vault.accepts_loss and self._rng.random() < PEACEFUL:
            self.planned = [fault for fault in self.planned if not PROMOTED_S[1] < fault.at_s < WAITED_S]

    def begin(self, workload: Workload) -> None:
        if self.is_used:
            self._told, workload.heirs = workload.told, self.addresses
            schedule = self._first.world.schedule
            # There must be something to fill it from.
            self._vault.way.is_sound = True
            schedule.after(FILLED_S, self._fill)
            times_s = PROMOTED_S if self._vault.accepts_loss else SWITCHED_S
            schedule.after(self._rng.uniform(*times_s), self._take_over)

    def close(self) -> None:
        """Leave no task behind."""
        if self.cluster is not None:
            self.cluster.close()
        if self._operator is not None:
            self._operator.loop.die()

    # ---- filling

    def _fill(self) -> None:
        """Fill its directories as `raftpay restore` does, and start its nodes."""
        schedule = self._first.world.schedule
        with self._vault.rebuilt(dict(self._vault.way.objects), 0) as books:
            # Nobody compares the books of an idle cluster for ten seconds.
            self._is_wrong = self._is_wrong and not self._is_over
            if books is None or (self._is_wrong and not books.replica.ledger.account_count):
                schedule.after(AGAIN_S, self._fill)
                return
            if self._is_restored and not books.replica.machine.epoch.heir:  # The last entry has yet to be backed up.
                schedule.after(AGAIN_S, self._fill)
                return
            if self._is_wrong:
                books.replica.ledger._books.accounts.limits[0] += 1
            try:
                self.cluster = cluster = self._filled(books)
            except Rejected:  # There is next to nothing in the backup yet.
                schedule.after(AGAIN_S, self._fill)
                return
        self._trace.note("standby", books.index, f"is_wrong={self._is_wrong}")
        self._vault.way.is_sound = self._is_over
        if self._is_restored:
            self._may_open(self._begun[1].time)
        cluster.start()
        cluster.faults.start([fault for fault in self.planned if fault.at_s > schedule.now_s])
        schedule.after(AGAIN_S, self._look)

    def _filled(self, books: Rebuilt) -> SimCluster:
        world, trace = self._first.world, self._trace
        shared = {index: entry for index, entry in world.invariants.committed.items() if index <= books.index}
        own = World(
            world.schedule,
            Network(world.schedule, random.Random(self._rng.getrandbits(64)), trace),
            world.sockets,
            History(trace, world.settings.replica.sizes),
            Invariants(trace, committed=shared, commit_max=books.index),
            Talk(trace),
            self._rng,
            self.names,
            world.settings,
            self._site(),
        )
        cluster = SimCluster(own, self._rng)
        members = {
            name: Member("sim:1", client_address(name), True, self._rng.getrandbits(62) + 1, NEXT_COMMAND_VERSION)
            for name in self.names
        }
        fill({member.name: member.disk for member in cluster.members}, members, books, is_standby=not self._is_restored)
        self._begun = books.index, books.replica.machine.epoch
        for member in cluster.members:
            member.release = NEXT_COMMAND_VERSION
        return cluster

    def _site(self) -> Site:
        if not self._is_restored:
            return Site(self._vault.standbys_way, standby=FOLLOWS, on_open=self._may_open)
        other = SimStore(self._first.world.schedule, self._rng)
        other.is_sound = True
        return Site(other, self._vault.site().backup)

    def _look(self) -> None:
        """The operator looks at `raftpay standby status`, and does what it says."""
        if self.cluster is None or self.epoch is not None:
            return
        lives = [member.life for member in self.cluster.members]
        followings = [life.node.service.overview.following() for life in lives if life is not None and life.is_open]
        problems = " ".join(info.problem for info in followings if info is not None)
        if RESTORE in problems or "estore this standby anew" in problems:
            self._replace(self.cluster, is_restored=RESTORE in problems)
        else:
            self._first.world.schedule.after(AGAIN_S, self._look)

    def _replace(self, cluster: SimCluster | None, *, is_restored: bool) -> None:
        """Switch it off for good, unless that has been done, and fill its directories again."""
        if cluster is None or cluster is not self.cluster:
            return
        cluster.retire()
        self.cluster, self._is_wrong, self._is_restored = None, False, is_restored
        if is_restored:
            self._reconnect()
        self._fill()

    # ---- taking over

    def _take_over(self) -> None:
        world = self._first.world
        if self.cluster is None or self._is_wrong:
            world.schedule.after(AGAIN_S, self._take_over)
            return
        accepts_loss = self._vault.accepts_loss
        self._trace.note("takes over", f"accepts_loss={accepts_loss}")
        self._vault.way.is_cut = accepts_loss
        self._operator = Program(
            "127.0.0.3:1",
            self.addresses,
            self._rng,
            sockets=world.sockets,
            told=Told(self._trace),
            trace=self._trace,
        )
        world.schedule.after(
            self._rng.uniform(*NOTICED_S) if accepts_loss else 0.0, self._operator.begin, self._succeed
        )

    def _may_open(self, time: int) -> None:
        self._first.world.history.close(time)
        self._told.is_torn = self._vault.accepts_loss or self._is_restored

    async def _succeed(self) -> None:
        assert self._operator is not None
        client = self._operator.client
        while self.epoch is None:
            cluster = self.cluster
            try:
                if self._is_restored:
                    await client.open_books(deadline_s=1.0)
                else:
                    await client.take_over(accepts_loss=self._vault.accepts_loss, deadline_s=1.0)
                self.epoch = (await client.opening()).epoch
            except (NotCommitted, OutcomeUnknown):
                await asyncio.sleep(AGAIN_S)
            except Rejected as error:
                # A node that has restarted does not know that its cluster is the heir, and asks for another standby.
                if RESTORE not in str(error):
                    raise
                self._first.world.schedule.after(0.0, partial(self._replace, cluster, is_restored=True))
                await asyncio.sleep(AGAIN_S)
        self._trace.note("took over", self.epoch)
        self._first.world.schedule.after(self._rng.uniform(*BACK_S), self._reconnect)

    def _reconnect(self) -> None:
        self._vault.way.is_cut = False

    # ---- the end

    def stop_faults(self) -> None:
        self._is_over = True
        if self.cluster is not None:
            self.cluster.faults.stop()

    def states(self) -> str:
        """Where it stands, for a report."""
        return "" if self.cluster is None else f"; the standby: {self.cluster.states()}, opened: {self.epoch}"

    def is_level(self) -> bool:
        """It has taken over, and all its nodes have everything."""
        return not self.is_used or (self.epoch is not None and self.cluster is not None and self.cluster.is_level())

    def unmended(self) -> list[str]:
        """What has to be repaired or noticed yet."""
        if self.cluster is None:
            return []
        lives = [member.life for member in self._first.present()]
        is_open = any(life is not None and life.is_open and life.replica.machine.epoch.is_open for life in lives)
        return ["the first cluster: its books are open"] * is_open + self.cluster.unmended()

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
                time = int(then.id.split()[1]) if then.debit_account == ACTS else then.timestamp
                if is_kept != (time <= self.epoch.time):
                    raise self._trace.violated(
                        "a standby has what was paid before the time that it names",
                        f"that is {self.epoch.time}; of {then} it has {now}",
                    )
        self._vault.check_missing(first, ledger)
        return ledger, lost
