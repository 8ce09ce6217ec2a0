"""Implements `raftpay reconcile --apply`: it shows the plan, replays the lost events, and reports what is left.

A *plan* compares the old ledger with the new one, and puts each lost item (such as a transfer, an account or a refused
id) into one of three groups. In a `PlanSummary`, `count` is the number that can be brought back, `omitted` has those
that stay out, and `left` has those that are left to the operator to decide. After the replay a second plan, `rest`,
shows what is still missing.
"""

from collections.abc import Collection, Iterator, Sequence
from dataclasses import asdict, replace
from functools import partial
from typing import IO, Any, Final, NamedTuple

import msgspec

from raftpay.client import Client
from raftpay.errors import ClientError, ConfigError, NotCommitted, OutcomeUnknown, Rejected
from raftpay.model.types import SENDER_REPLAYS_VERSION
from raftpay.recovery.backup.rebuild import RebuiltLedger
from raftpay.recovery.reconcile.admin_changes import Affected
from raftpay.recovery.reconcile.expiries import EXPIRIES
from raftpay.recovery.reconcile.loss_record import ComparedLoss, record_omission
from raftpay.recovery.reconcile.newer_decisions import NewerDecisions
from raftpay.recovery.reconcile.plan import PlanItem, PlanOptions
from raftpay.recovery.reconcile.planner import MISTAKE, REDATED, all_missing
from raftpay.recovery.reconcile.replay import (
    PlanSummary,
    dropped_since,
    read_spooled_plan,
    replay_plan,
    spool_plan,
    summarize_plan,
)
from raftpay.support.shell import shell_quote
from raftpay_cli.amounts import format_money
from raftpay_cli.command import warn
from raftpay_cli.exits import ExitCode
from raftpay_cli.output import emit, is_confirmed, say, table
from raftpay_cli.parts import Table
from raftpay_cli.recovery.recover import unapplied_tables
from raftpay_cli.settings import CliSettings

# How many items a table lists. The JSON output has all of them.
_ITEMS_SHOWN: Final = 20
# The column "first" shows up to three ids, or only one if together they would be longer than this.
_FIRST_LENGTH_MAX: Final = 48
# A progress line is printed after this many items.
_PROGRESS_EVERY: Final = 50_000
_RETRY_ADVICE: Final = (
    "Some of the missing requests may have come back. Run the same command again: it brings back the rest"
)


class ApplyMode(NamedTuple):
    """The flags --yes, --dry-run, --keep-going and --remember, and the names in --mistake."""

    yes: bool
    dry_run: bool
    keep_going: bool
    remembers: bool
    mistakes: Collection[str]


class Scope(NamedTuple):
    """The data loss that a reconcile examines, and warnings about what could not be compared."""

    compared: ComparedLoss
    gaps: Sequence[str]


def conclusion(exception: str, gaps: Sequence[str]) -> str:
    """Return the sentence that ends a comparison in which nothing is missing.

    `exception` is a clause such as ", except the mistakes", or "". `gaps` are the warnings of `Scope`.
    """
    if gaps:
        return f"Nothing that was compared is missing{exception}, but more may have been lost."
    return f"The new ledger has everything that the old one had{exception}."


class _Outcome(NamedTuple):
    """What is left to do after a replay, or without one."""

    # A plan of what is still missing.
    rest: PlanSummary
    # The items that the new ledger refused during the replay.
    refused: Sequence[PlanItem] = ()
    # Things such as an account's limit that somebody changed during the replay, and that a replayed older change then
    # overwrote.
    overridden: Sequence[Affected] = ()

    @property
    def is_reconciled(self) -> bool:
        return not (self.rest.count or self.rest.left)


class _Replayer:
    """Makes the plans of one run, and sends them. The first plan is kept in the file `spool`."""

    def __init__(
        self, old: RebuiltLedger, client: Client, choices: PlanOptions, compared: ComparedLoss, spool: IO[bytes]
    ) -> None:
        self._old = old
        self._client = client
        self._choices = choices
        self._spool = spool
        # The new ledger's status, and the cursor at the end of its event feed, both from before the first plan. The
        # cursor is "" if the ledger is not open yet.
        self.status = client.status()
        self._feed_end = client.changes_page("end").cursor if self.status.epoch.is_open else ""
        # Watch for decisions that others make from now on, so that the replay does not undo them. For example, a lost
        # limit must not be replayed after an operator has changed that limit again. `replay_plan` asks
        # `try_approve` before each batch, and plans again if it declines. "@TIME" is the cursor for a point in time.
        cursor = self._feed_end or f"@{self.status.ledger_time}"
        self._newer_decisions = NewerDecisions(client, cursor, partial(compared.read_skips, client))

    def make_first_plan(self, *, remembers: bool, with_ids: bool) -> PlanSummary:
        """Make the plan, save it in the spool file, and return its summary, which lists all ids if `with_ids` is set.

        Raises ConfigError if a name in --skip matches nothing.
        """
        # An expiry cannot be undone, so it waits until every decision is final.
        is_postponing = bool(self._choices.skip) and not remembers
        may_expire = not is_postponing and self.status.command_version >= SENDER_REPLAYS_VERSION
        plan = self._spool_plan(may_expire=may_expire, with_ids=with_ids)
        if EXPIRIES in plan.kinds and any(item.records for item in plan.left):
            plan = self._spool_plan(may_expire=False, with_ids=with_ids)
        # The planner adds to `matched` each name that matches an id. The wildcard "*" need not match anything.
        if unknown := set(self._choices.skip) - self._choices.matched - {"*"}:
            raise ConfigError(
                f"--skip {shell_quote(*sorted(unknown))} matches nothing that is missing. Nothing was changed"
            )
        return plan

    def _spool_plan(self, *, may_expire: bool, with_ids: bool) -> PlanSummary:
        self._choices = replace(self._choices, may_expire=may_expire)
        self._spool.seek(0)
        self._spool.truncate()
        return summarize_plan(_with_progress("Planned", spool_plan(self._spool, self._make_plan())), with_ids=with_ids)

    def check_open(self) -> None:
        # `status` dates from before the plan, so ask again. `opening` is only a preview, and opens nothing.
        if not self.status.epoch.is_open and not self._client.opening().epoch.is_open:
            raise Rejected("the ledger is not open: run `raftpay open`, and then this again. Nothing was changed")

    def send(self, *, keeps_going: bool, with_ids: bool) -> _Outcome:
        """Bring back what is missing, and then plan once more to see what is left."""
        try:
            # Reuse the plan that the user saw only if the ledger has had no new event since. Otherwise plan again.
            is_unchanged = self._client.changes_page("end").cursor == self._feed_end
            # `replay_plan` may ask for a plan several times, and only the first call may get the saved one.
            unsent_plans = [read_spooled_plan(self._spool)] if is_unchanged else []
            refused = replay_plan(
                lambda: _with_progress("Sent", unsent_plans.pop() if unsent_plans else self._make_plan()),
                self._client,
                planned_at=self.status.ledger_time,
                keeps_going=keeps_going,
                try_approve=self._newer_decisions.try_approve,
            )
            overridden = _report_overridden(self._newer_decisions)
            return _Outcome(summarize_plan(self._make_plan(), with_ids=with_ids), refused, overridden)
        except (NotCommitted, OutcomeUnknown) as error:
            raise OutcomeUnknown(error.args[0], _RETRY_ADVICE) from error
        except KeyboardInterrupt:
            say(f"{_RETRY_ADVICE}.")
            raise

    def _make_plan(self) -> Iterator[PlanItem]:
        # Also leave out what other runs have skipped with --remember. That list may have changed since the last plan.
        choices = replace(self._choices, skipped_before=self._newer_decisions.skips_for_plan())
        return all_missing(self._old.ledger, self._old.replica.archive, self._client, choices)


def apply(
    settings: CliSettings,
    old: RebuiltLedger,
    client: Client,
    choices: PlanOptions,
    mode: ApplyMode,
    *,
    scope: Scope,
    spool: IO[bytes],
) -> int:
    """Show the plan, send it once the operator agrees, update the record of the loss, and report what is left."""
    replayer = _Replayer(old, client, choices, scope.compared, spool)
    plan = replayer.make_first_plan(remembers=mode.remembers, with_ids=settings.is_json)
    if not settings.is_json:
        emit(None, is_json=False, table=lambda: [*_plan_tables(plan), *unapplied_tables(old.unapplied)])

    outcome = _Outcome(rest=plan)
    is_sending = plan.count > 0 and not mode.dry_run
    has_mistakes = bool(mode.mistakes) or any(item.why == MISTAKE for item in plan.omitted)
    is_omitting = (has_mistakes or bool(choices.skip)) and not mode.dry_run
    if is_sending or is_omitting:
        replayer.check_open()
    if is_sending and not mode.yes and not _is_plan_confirmed(settings, plan):
        return ExitCode.NOT_COMMITTED
    # This comes first, so that no interruption leaves a ledger that tells the senders to repeat everything.
    if is_omitting:
        record_omission(client, old, mode.mistakes, plan.omitted)
    if is_sending:
        outcome = replayer.send(keeps_going=mode.keep_going, with_ids=settings.is_json)

    rest, refused, overridden = outcome
    # `open_elsewhere` has the open losses that the old data cannot cover, such as an earlier one.
    is_good = outcome.is_reconciled and not scope.compared.open_elsewhere and not overridden
    code = ExitCode.OK if is_good else ExitCode.REFUSED
    # Items of the first plan that now stay out because the new ledger has changed. They were not brought back.
    dropped = dropped_since(plan, rest, read_spooled_plan(spool))
    if is_sending:
        message = f"Brought back {plan.count - rest.count - dropped.count:,} of {plan.count:,}."
    elif mode.dry_run or scope.compared.loss is None:
        message = "Nothing was changed."
    else:
        message = "Nothing was brought back."  # But the record of the loss may change.
    # From here on, the command exits with `code` even if a later step fails or the user interrupts it.
    settings.mark_done(message, code)
    loss_state, loss_notes = _update_loss_record(
        client, scope.compared, choices.skip, mode, is_reconciled=outcome.is_reconciled
    )

    value = {
        **_result_json(plan, rest, dropped, refused),
        "unapplied": msgspec.to_builtins(old.unapplied),
        "unchecked": scope.gaps,
        "overridden": [change._asdict() for change in overridden],
        "is_good": is_good,
        "loss_state": loss_state,
    }
    emit(value, is_json=settings.is_json, table=lambda: [*_unexpected_leftovers(plan, rest, refused), message])
    for line in (*_advice(rest, refused, mode, scope.gaps), *loss_notes):
        say(line)
    if is_good and not replayer.status.epoch.is_admitted:
        say("When nothing else is to come back, admit new payments: `raftpay admit`.")
    return code


def _is_plan_confirmed(settings: CliSettings, plan: PlanSummary) -> bool:
    if settings.is_json:
        raise ConfigError("--json asks nothing: read the plan with --dry-run, then add --yes. Nothing was changed")
    if is_confirmed(f"Bring back these {plan.count:,}?"):
        return True
    say("Nothing was changed.")
    return False


def _report_overridden(newer: NewerDecisions) -> list[Affected]:
    overridden = newer.overridden()
    for change in overridden:
        warn(f"{change.name} was changed ({change.kind}) just as an older change came back. Repeat the newer change.")
    return overridden


def _unexpected_leftovers(plan: PlanSummary, rest: PlanSummary, refused: Sequence[PlanItem]) -> Iterator[Table | str]:
    """List what has not come back although `plan` had promised it."""
    yield from _item_table("refused", refused)
    for title, before, after in (("stays out", plan.omitted, rest.omitted), ("left to you", plan.left, rest.left)):
        shown = {tuple(item.ids) for item in before}
        yield from _item_table(title, [item for item in after if tuple(item.ids) not in shown])


def _update_loss_record(
    client: Client, compared: ComparedLoss, skipped: Collection[str], mode: ApplyMode, *, is_reconciled: bool
) -> tuple[str | None, list[str]]:
    """Update the ledger's record of the data loss. Return its state (None if unrecorded) and notes for the operator."""
    if (loss := compared.loss) is None:
        no_effect = "--remember had no effect, because the ledger has no record of this loss."
        return None, [no_effect] if mode.remembers else []
    try:
        if not mode.dry_run and compared.record(client, skipped, remembers=mode.remembers, is_reconciled=is_reconciled):
            return "reconciled", ["The loss is closed as reconciled."]
    except ClientError as error:
        # Only warn, since the comparison is still valid. A read-only caller may run --apply when nothing is missing.
        lacking = "this run, and its --skip" if mode.remembers else "this run"
        return loss.state, [f"The record of the loss may lack {lacking}: {error}"]
    lines = []
    if loss.is_open and (postponed := compared.postponed(skipped, remembers=mode.remembers)):
        hint = "" if "*" in postponed else " To leave it out permanently, run this again with --remember."
        lines.append(
            "The loss stays open, because --skip applies to this run only: a later run may bring back what you "
            f"skipped.{hint}"
        )
    if loss.is_open and is_reconciled and not compared.is_complete:
        lines.append(
            "The loss stays open, because this data may not cover all lost payments. If there is no other disk or "
            "backup, let the senders repeat their payments, except any mistake that a restore has undone. Then run "
            f"`raftpay reconcile --waive {loss.bootstrap_id:x} --reason TEXT`."
        )
    return loss.state, lines


def _with_progress(verb: str, items: Iterator[PlanItem]) -> Iterator[PlanItem]:
    """Pass the items through, and now and then print how many there have been, after the word `verb`."""
    for count, item in enumerate(items, 1):
        yield item
        if not count % _PROGRESS_EVERY:
            say(f"{verb} {count:,}")


def _result_json(
    plan: PlanSummary, rest: PlanSummary, dropped: PlanSummary, refused: Sequence[PlanItem]
) -> dict[str, Any]:
    missing = {*rest.ids, *dropped.ids}
    return {
        "plan": {kind.replace(" ", "_"): asdict(tally) for kind, tally in plan.kinds.items()},
        "brought_back": [id_ for id_ in plan.ids if id_ not in missing],
        "waiting": rest.ids,
        "left": _items_json([*refused, *rest.left]),
        "omitted": _items_json(rest.omitted),
    }


def _items_json(items: Sequence[PlanItem]) -> list[dict[str, str]]:
    return [{"id": id_, "what": _describe(item), "why": item.why} for item in items for id_ in item.ids]


def _plan_tables(plan: PlanSummary) -> Iterator[Table | str]:
    shown = table("to bring back", "number", "amount", "first", right=["number", "amount"])
    for kind, tally in plan.kinds.items():
        amounts = "\n".join(format_money(amount, currency) for currency, amount in tally.amounts.items() if amount)
        first = ", ".join(tally.first[:3])
        shown.add_row(kind, f"{tally.count:,}", amounts, first if len(first) <= _FIRST_LENGTH_MAX else tally.first[0])
    yield shown if plan.count else "There is nothing to bring back."
    if REDATED in plan.kinds:
        yield f'"{REDATED}": their period has been closed since, or they reverse a payment that counts on a later day.'
    yield from _item_table("stays out", plan.omitted)
    yield from _item_table("left to you", plan.left)


def _item_table(title: str, items: Sequence[PlanItem]) -> Iterator[Table | str]:
    """Yield a table of the first items with the reason for each, or nothing if there are none."""
    if items:
        shown = table(title, "what", "why", whole=[title])
        for item in items[:_ITEMS_SHOWN]:
            shown.add_row(item.ids[0], _describe(item), item.why)
        yield shown
    if len(items) > _ITEMS_SHOWN:
        yield f"and {len(items) - _ITEMS_SHOWN:,} more: see --json"


def _describe(item: PlanItem) -> str:
    if not item.records:
        return item.what or "a new account"
    first = item.records[0]
    more = f", and {len(item.records) - 1:,} more" if len(item.records) > 1 else ""
    return f"{format_money(first.amount, first.currency)} from {first.debit_account} to {first.credit_account}{more}"


def _advice(rest: PlanSummary, refused: Sequence[PlanItem], mode: ApplyMode, gaps: Sequence[str]) -> Iterator[str]:
    if refused:
        yield "No id was spent. Remove the cause and run this again, or leave it out with --skip ID."
        if not mode.keep_going:
            yield "Nothing after it was tried. To bring back all that the ledger accepts, add --keep-going."
    elif rest.count:
        how = " without --dry-run" if mode.dry_run else ""
        yield f"To bring back the {rest.count:,} that are missing, run this again{how}."
    if rest.left:
        yield f"Decide on the {len(rest.left):,} left to you, and run this again with --include ID or --skip ID."
    if not (rest.count or rest.left):
        exception = f", except the {len(rest.omitted):,} that stay out" if rest.omitted else ""
        yield conclusion(exception, gaps)
    yield from gaps
