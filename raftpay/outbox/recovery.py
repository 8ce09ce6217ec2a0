"""After a recovery that may have lost payments: pauses the outbox, and decides whether it may go on by itself.

1. A new lineage pauses all processes.
2. Each entry that the ledger carried out after the loss began is marked as missing, and is then looked up (missing.py).
3. Once the operator has admitted writes, the outbox repeats what is missing (repeats.py). It does so by itself if the
   ledger's record says that the recovery left nothing out on purpose, and the loss is open.
4. Otherwise a repeat could bring back a mistake that the recovery was meant to undo, so a person must call
   `resolve_loss` first. That is possible from step 2 on, and what it is told is stored (giving_up.py).
5. The outbox goes on once neither it nor any other outbox of the ledger has anything left to repeat.
"""

import secrets
from collections.abc import Sequence
from typing import Final, NamedTuple

import msgspec
from msgspec import Struct

from raftpay import ClientError, NotCommitted, Rejected
from raftpay.client import LineageInfo, LossInfo
from raftpay.outbox import statements
from raftpay.outbox.binding import LedgerBinding, ancestry_of
from raftpay.outbox.entries import OutboxEntry, OutboxError
from raftpay.outbox.giving_up import Decision, GivingUp, Verdicts
from raftpay.outbox.missing import MissingEntries
from raftpay.outbox.recording import Recorder
from raftpay.outbox.repeats import OTHERS_FIRST, Repeater
from raftpay.outbox.sending import RECOVERED, cause_of
from raftpay.outbox.store import OutboxState, OutboxStore, json_text, log
from raftpay.support.times import loss_period_text

_NOT_ADMITTED: Final = "The ledger was recovered, and may have lost payments. The outbox waits for `raftpay admit`."
_IDS_SHOWN: Final = 5


class Instructions(NamedTuple):
    """The arguments of one call of `resolve_loss`."""

    give_up: Sequence[str]
    include: Sequence[str]
    unaffected: Sequence[str]


class _Gap(Struct, frozen=True):
    """What lies between the lineage that the outbox knows and the ledger's present one.

    losses: the losses that the outbox has not dealt with.
    since: the time after which entries may be lost, or None if the two lineages are the same.
    has_gone_back: True if the ledger was restored to a time before a recovery that the outbox has dealt with.
    """

    losses: list[LossInfo]
    since: int | None
    has_gone_back: bool

    @classmethod
    def between(cls, state: OutboxState, info: LineageInfo) -> _Gap:
        ours = msgspec.json.decode(state.ancestry, type=list[tuple[str, int]])
        theirs = ancestry_of(info)
        our_lineages = [*(lineage for lineage, _ in ours), state.lineage]
        their_lineages = [*(lineage for lineage, _ in theirs), f"{info.lineage:x}"]
        shared = [lineage for lineage in our_lineages if lineage in their_lineages]
        if not shared:
            return cls(info.losses, 0, has_gone_back=True)
        ours = ours[our_lineages.index(shared[-1]) :]
        first_unseen = their_lineages.index(shared[-1])
        since = min((time for _, time in ours + theirs[first_unseen:]), default=None)
        return cls(info.losses[first_unseen:], since, has_gone_back=bool(ours))

    @property
    def is_open(self) -> bool:
        return any(loss.is_open for loss in self.losses)

    @property
    def deliberate_ids(self) -> set[int]:
        """The founding ids of the losses for which the ledger may have recorded names that must stay out."""
        return {loss.bootstrap_id for loss in self.losses if loss.omission == "deliberate"}

    @property
    def obstacle(self) -> str | None:
        """Why the outbox must not repeat anything by itself, or None if it may."""
        omissions = {loss.omission for loss in self.losses}
        if self.has_gone_back or "deliberate" in omissions:
            return "The recovery has left something out on purpose, so a repeat could bring back a mistake"
        if "unknown" in omissions:
            return "The ledger does not say whether the recovery has left something out on purpose"
        if not self.is_open or any(loss.state == "waived" for loss in self.losses):
            return "The operator has closed the loss, and may have made these payments in another way"
        return None


class LossRecovery[Tx]:
    def __init__(self, store: OutboxStore[Tx], binding: LedgerBinding[Tx], recorder: Recorder[Tx]) -> None:
        self._store = store
        self._binding = binding
        self._recorder = recorder

    async def check(self, told: Instructions | None = None, *, only_compares: bool = False) -> str:
        """Take the recovery as far as is safe, and return why the outbox is paused, or ""."""
        # The state is read first, so that what the ledger says is never older than the state.
        state = await self._binding.state()
        info = await self._binding.describe(state.ledger_id)
        if f"{info.lineage:x}" == state.lineage and not state.pause:
            await self._check_not_paid(told.give_up if told else ())
            return ""
        await self._store.run(statements.BEGIN_PAUSE, pause=RECOVERED, known=state.lineage)
        if not state.sender:
            await self._store.run(statements.NAME_SENDER, sender=secrets.token_hex(16))
            return await self.check(told, only_compares=only_compares)
        try:
            catching_up = _CatchingUp(self._store, self._binding, self._recorder, state, info)
            if not await catching_up.try_compare():
                pause = RECOVERED
            elif only_compares:
                return ""
            else:
                pause = await catching_up.proceed(told)
        except ClientError as error:
            if not isinstance(cause := cause_of(error), Rejected):
                raise
            pause = f"The ledger was recovered, and rejects a request that the outbox needs to catch up: {cause}"
        if not pause:
            log.warning("the outbox agrees with the recovered ledger, and goes on")
        elif pause != state.pause:
            await self._store.run(statements.EXPLAIN_PAUSE, pause=pause, known=state.lineage)
            log.error("the outbox has paused. %s", pause)
        return pause

    async def _check_not_paid(self, ids: Sequence[str]) -> None:
        if ids and (paid := await self._store.run(statements.DONE_AMONG, rows=[[id_] for id_ in ids])):
            raise _paid_error([id_ for (id_,) in paid])

    async def check_not_paused(self) -> None:
        state = await self._binding.state()
        if state.pause or f"{(await self._binding.describe(state.ledger_id)).lineage:x}" != state.lineage:
            raise OutboxError(f"the outbox is paused. {state.pause or RECOVERED}")

    async def missing(self) -> list[OutboxEntry]:
        if pause := await self.check(only_compares=True):
            raise OutboxError(f"it is not known yet what is missing. {pause}")
        state = await self._binding.state()
        missing = MissingEntries(self._store, self._binding, state.ledger_id, state.compared_lineage)
        return [row.entry async for page in missing.pages() for row in page if row.request is not None]


class _CatchingUp[Tx]:
    """One attempt to end the pause, with the `state` and the `info` that were read before it."""

    def __init__(
        self,
        store: OutboxStore[Tx],
        binding: LedgerBinding[Tx],
        recorder: Recorder[Tx],
        state: OutboxState,
        info: LineageInfo,
    ) -> None:
        self._store = store
        self._binding = binding
        self._state = state
        self._info = info
        self._lineage = f"{info.lineage:x}"
        self._gap = gap = _Gap.between(state, info)
        self._missing = MissingEntries(store, binding, state.ledger_id, self._lineage)
        self._repeater = Repeater(store, self._missing, state.sender, is_open=gap.is_open)
        self._giving_up = GivingUp(store, self._missing, recorder, gap.deliberate_ids)
        self._began = f"The ledger may have lost what it did {loss_period_text(gap.since or 0)}"

    async def try_compare(self) -> bool:
        """Find out what is missing. Return False if another process has seen a further loss."""
        if self._state.compared_lineage != self._lineage:
            if self._gap.is_open:
                await self._repeater.announce(self._gap.since)
            await self._mark()
            if (await self._binding.state()).compared_lineage != self._lineage:
                return False
        async for page in self._missing.pages():
            await self._missing.compare(page)
            if self._gap.is_open:
                await self._repeater.keep_place()
        if self._gap.is_open:
            await self._repeater.announce()
        return True

    async def _mark(self) -> None:
        """Mark every entry that the loss may include as missing, unless another process has done so."""
        async with self._store.transaction() as tx:
            before = {"known": self._state.lineage, "compared": self._state.compared_lineage}
            if await self._store.execute(tx, statements.BEGIN_COMPARISON, **before, lineage=self._lineage):
                await self._store.execute(tx, statements.FENCE, lineage=self._lineage)
                if self._gap.since is not None:
                    await self._store.execute(tx, statements.SUSPECT, lineage=self._lineage, since=self._gap.since)

    async def proceed(self, told: Instructions | None) -> str:
        """Give up and repeat what may be, and return why the outbox is still paused, or ""."""
        stored = self._state.decision
        decision = msgspec.json.decode(stored, type=Decision) if stored else Decision()
        if told is not None:
            decision = await self._with_instructions(decision, told)
            values = {"old": stored, "new": (stored := json_text(decision)), "lineage": self._lineage}
            if not await self._store.run(statements.DECIDE, **values):
                raise NotCommitted(
                    "the pause has ended or changed meanwhile, so nothing was given up. Check the outbox's health, and "
                    "look in the ledger for the payments that should stay out"
                )
        if decision.lineage != self._lineage:
            if not self._info.is_admitted:
                return _NOT_ADMITTED
            if question := await self._question():
                return question
        verdicts = await self._judge(decision)
        if (paid := await self._giving_up.give_up(verdicts.unwanted)) and told is not None:
            raise _paid_error([entry.request_id for entry in paid])
        if verdicts.doubts:
            doubts = [f"{id_} (on {cause})" for id_, cause in verdicts.doubts.items()]
            return (
                f"These lost payments may have depended on a mistake: {_listed(doubts, len(doubts))}. Resolve the "
                "loss, and give up or include each of them."
            )
        if not self._info.is_admitted:
            return _NOT_ADMITTED
        if (obstacle := await self._repeater.repeat()) == OTHERS_FIRST:
            return obstacle
        if obstacle:
            return (
                f"{self._began}, and these requests are not back: {obstacle}, and all after it. Remove the cause, or "
                "resolve the loss and give it up."
            )
        values = {"lineage": self._lineage, "ancestry": json_text(ancestry_of(self._info)), "decision": stored}
        await self._store.run(statements.RESUME, **values)
        # Another process may have ended the pause first.
        state = await self._binding.state()
        return "" if state.lineage == self._lineage and not state.pause else RECOVERED

    async def _judge(self, decision: Decision) -> Verdicts:
        return await self._giving_up.judge(decision, self._gap.since or 0)

    async def _with_instructions(self, earlier: Decision, told: Instructions) -> Decision:
        """Return the decision with what a person has just said. Raises OutboxError if a name matches nothing."""
        asked_about = (await self._judge(earlier)).doubts.keys() | earlier.skipped
        decision = Decision(
            self._lineage,
            mistakes=earlier.mistakes | (set(told.give_up) - asked_about),
            skipped=earlier.skipped | (set(told.give_up) & asked_about),
            included=earlier.included.union(told.include),
            unaffected=earlier.unaffected.union(told.unaffected),
        )
        if unused := set(told.give_up) - (await self._judge(decision)).matched:
            raise OutboxError(
                f"give_up: {', '.join(sorted(unused))} matches no entry that waits or is missing, so nothing was given "
                "up or repeated. Check the spelling, and leave out a name that concerns another sender. If the payment "
                "is in the ledger, refund it instead"
            )
        return decision

    async def _question(self) -> str:
        """Return why a person must decide before anything is repeated, or ""."""
        since = self._gap.since
        may_reach_pruned = since is not None and self._state.pruned_until > since
        if may_reach_pruned and (since or not await self._missing.has_newest_pruned_entry()):
            return (
                f"{self._began}, and the outbox has pruned some of its entries from that time. Compare your own "
                "records with the ledger, and then resolve the loss."
            )
        if since == 0 and await self._store.run(statements.UNNAMED_FREEZE):
            return (
                f"{self._began}, and cannot say which freezes of an earlier release it has. List what is missing, and "
                "resolve the loss. Give up the accounts whose freezes are right as they are."
            )
        if self._gap.obstacle and (rows := await self._store.run(statements.FIRST_MISSING_IDS, limit=_IDS_SHOWN)):
            named = _listed([id_ for id_, _ in rows], count=rows[0][1])
            lacks = f"{self._began}, and lacks {named}"
            return f"{lacks}. {self._gap.obstacle}. Resolve the loss, and name what must stay out."
        return ""


def _listed(names: Sequence[str], count: int) -> str:
    first = ", ".join(names[:_IDS_SHOWN])
    return f"{first} and {count - _IDS_SHOWN:,} more" if count > _IDS_SHOWN else first


def _paid_error(ids: Sequence[str]) -> OutboxError:
    return OutboxError(
        f"give_up: the ledger has {_listed(ids, len(ids))}, which can no longer be given up. Refund what should not "
        "have been paid"
    )
