"""Test restores: beside the running cluster, the operator restores its backup with production's own cluster file.

He opens the result, and pays in it. If he has forgotten `--copy`, he keeps trying `raftpay open` until the target's
outage is over, and only then does what its error says. It must hold that
1. nothing but a copy opens;
2. neither of them writes or removes any object, so production is never fenced;
3. the copy takes test payments, and none of a payer who has the addresses of both.

Called by run.py.
"""

import asyncio
import random
from typing import Final

from raftpay.client import ClientError
from raftpay.errors import NotCommitted, OutcomeUnknown, Rejected
from raftpay.ledger.types import Account
from raftpay.sim.backups import STANDBY_CONFIG, BackupSite, SimBackup
from raftpay.sim.clients import ClientProcess
from raftpay.sim.cluster import SimCluster
from raftpay.sim.history import ANSWERED
from raftpay.sim.restores import program_for, restored_cluster
from raftpay.sim.settings import client_address
from raftpay.sim.story import TrialKind
from raftpay.sim.target import EVERYONE

NODES: Final = 3
BEGINS_S: Final = (2.0, 6.0)
RETRY_S: Final = 1.0
# Long enough for every node of the copy to begin shipping, if it did.
RUNS_S: Final = 4.0
ADVICE: Final = "raftpay restore --copy"
ACCOUNT: Final = "a test"


class RestoreTrial:
    """first: production. number: of the restored cluster's first node. is_done: the copy is used and stopped."""

    def __init__(self, seed: int, first: SimCluster, backup: SimBackup, *, number: int) -> None:
        self._rng = random.Random(f"trial {seed}")
        self._first, self._backup = first, backup
        self._schedule, self._trace = first.world.schedule, first.world.invariants.trace
        self.is_done = backup.scenario.trial is None
        self._is_copy = backup.scenario.trial is TrialKind.COPY
        self._is_stubborn = backup.scenario.outage == EVERYONE
        self._names = [] if self.is_done else [f"n{number + place}" for place in range(NODES)]
        self._cluster: SimCluster | None = None
        self._operator: ClientProcess | None = None

    @property
    def addresses(self) -> list[str]:
        """Those that payers are given by mistake."""
        return [client_address(name) for name in self._names] if self._is_copy else []

    def begin(self) -> None:
        if not self.is_done:
            self._schedule.after(self._rng.uniform(*BEGINS_S), self._restore)

    def relent(self) -> None:
        """The outage is over."""
        self._is_stubborn = False

    def close(self) -> None:
        """Leave no task behind."""
        if self._cluster is not None:
            self._cluster.close()
        if self._operator is not None:
            self._operator.loop.die()

    def _restore(self) -> None:
        # A firewall may stand between the test and production.
        knock = self._rng.choice([self._first.knock, lambda _address: None])
        follows = self._rng.choice([None, STANDBY_CONFIG]) if self._is_copy else None
        site = BackupSite(self._backup.new_route(), self._backup.config, follows, knock, on_open=self._opening)
        with self._backup.rebuilt(self._backup.objects) as state:
            try:
                if isinstance(state, str):
                    raise Rejected(state)
                cluster = restored_cluster(
                    self._first.world, state, self._names, site, self._rng, is_copy=self._is_copy
                )
            except Rejected:
                self._schedule.after(RETRY_S, self._restore)
                return
        self._trace.note("test restore", state.index, f"is_copy={self._is_copy}")
        self._cluster = cluster
        cluster.start()
        self._operator = program_for(self._first.world, "127.0.0.4:1", self._names, self._rng)
        self._operator.begin(self._try_out)

    def _opening(self, _time: int) -> None:
        if not self._is_copy:
            raise self._trace.violated("a test restore leaves production alone", "it opens, and is not a copy")

    async def _try_out(self) -> None:
        assert self._operator is not None
        client = self._operator.client
        while True:
            try:
                await client.open_books(deadline_s=RETRY_S)
                await client.create_accounts([Account(ACCOUNT, "EUR")], deadline_s=RETRY_S)
            except ClientError as error:
                self._check()
                if ADVICE in str(error) and not self._is_copy:
                    if not self._is_stubborn:
                        break
                elif not isinstance(error, NotCommitted | OutcomeUnknown):
                    raise
                await asyncio.sleep(RETRY_S)
            else:
                await asyncio.sleep(RUNS_S)
                break
        self._schedule.after(0.0, self._stop)

    def _stop(self) -> None:
        assert self._cluster is not None
        self._check()
        self._cluster.retire()
        self.close()
        self.is_done, self._is_copy = self._is_copy, True
        if not self.is_done:
            self._restore()

    def _check(self) -> None:
        assert self._cluster is not None
        world = self._cluster.world
        if changed := world.site.route.changes:
            raise self._trace.violated("a test restore leaves production alone", f"it has written {changed[0]}")
        for attempt in world.history.attempts:
            if attempt.outcome == ANSWERED and attempt.key != (ACCOUNT,):
                raise self._trace.violated("a copy is not taken for the original", f"it has acknowledged {attempt}")
