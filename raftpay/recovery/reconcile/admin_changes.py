"""Works out what a lost account change or admin action affected, and builds the request that repeats it.

An *account change* is a freeze, a new overdraft limit or new metadata. An *admin action* is an event that the audit
trail records, such as a granted token or a closed period. Its event has a sentence in `act`, and its *subject* says
what it changed (model/audit.py). Both kinds arrive here as `Change` events from a ledger's change feed.

planner.py decides whether to repeat a change: a newer change to the same `Affected` thing in the new ledger wins. A
freeze or an unfreeze with an id is a thing of its own, and so never counts as a newer change. The ledger itself gives a
replayed one its place among them (rules/freezes.py).
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from datetime import date
from itertools import islice
from typing import Final, NamedTuple

from raftpay.core.ledger.ledger import Ledger
from raftpay.core.ledger.legacy_audit_text import subject_in_text
from raftpay.core.ledger.slices import run_slices
from raftpay.model import (
    Access,
    Change,
    ChangeFreeze,
    FreezeAccount,
    Operate,
    OperatorAction,
    SetSetting,
    UpdateAccount,
)
from raftpay.model.audit import AuditSubject, SubjectKind, audit_id
from raftpay.model.days import close_period_setting, day_offset_setting
from raftpay.model.types import FREEZE_REASON_LENGTH_MAX, UNIT_SETTINGS

ACCOUNT_ACTIONS: Final = {
    "account.frozen": OperatorAction.FREEZE,
    "account.unfrozen": OperatorAction.UNFREEZE,
    "account.limit_set": OperatorAction.SET_OVERDRAFT_LIMIT,
}

_LOOKUP_IDS_MAX: Final = 400

# A request that repeats an account change or an admin action.
Effect = Operate | FreezeAccount | ChangeFreeze | UpdateAccount | Access | SetSetting
# Fetches what audit events have changed, by their ids.
_SubjectLookup = Callable[[Sequence[str]], list[AuditSubject | None]]


class Affected(NamedTuple):
    """Identifies one thing that an operator can change, such as an account's limit or a token's role."""

    # The event kind for an account change, such as "account.limit_set", or the `SubjectKind` of an admin action.
    kind: str
    # The account id, token name or other name by which --include, --skip and --mistake refer to this thing.
    name: str
    # `admin_changes_in` sets this for a freeze or an unfreeze that has an id.
    freeze_id: str = ""


def subjects_of(events: Sequence[Change], lookup: _SubjectLookup) -> dict[int, AuditSubject]:
    """Return what each admin action in `events` changed, by timestamp."""
    actions = [event for event in events if event.act]
    stored = lookup([audit_id(event.time) for event in actions]) if actions else []
    return {event.time: subject or subject_in_text(event.act) for event, subject in zip(actions, stored, strict=True)}


def admin_changes_in(events: Iterable[Change], lookup: _SubjectLookup) -> Iterator[tuple[Affected, Change]]:
    """Yield each event in which somebody has changed an account or a setting, with the thing that it changed."""
    # Skip events that name no caller in `by`. For example, an upgrade to command version 4 emits one for each freeze
    # and changed limit that exists already, although nobody has changed anything.
    changes = (event for event in events if event.by and _is_admin_change(event))
    while page := list(islice(changes, _LOOKUP_IDS_MAX)):
        subjects = subjects_of(page, lookup)
        for event in page:
            yield affected_by(event, subjects)._replace(freeze_id=event.freeze_id), event


def _is_admin_change(event: Change) -> bool:
    """Return whether the event is an admin action, or changes an existing account.

    An event that opens an account does not count. It is the only kind that has the field `account`.
    """
    return bool(event.act or (event.account_id and event.account is None))


def affected_by(event: Change, subjects: dict[int, AuditSubject]) -> Affected:
    """Return the thing that an account change or admin action has changed. `subjects` comes from `subjects_of`."""
    if not event.act:
        # A freeze and an unfreeze change the same thing.
        kind = "account.frozen" if event.kind == "account.unfrozen" else event.kind
        return Affected(kind, event.account_id)
    subject = subjects[event.time]
    return Affected(subject.kind, "day-offset" if subject.kind is SubjectKind.DAY_OFFSET else subject.name)


def effect_of(event: Change, subjects: dict[int, AuditSubject], old: Ledger) -> Effect | None:
    """Return the request that repeats an event, or None if only its audit record is replayed, as for a new member.

    `old` is the ledger from before the loss, which has the event.
    """
    if event.metadata is not None:
        # The event has the account's complete metadata. Unlike an ordinary update, a replay removes all other keys.
        return UpdateAccount(event.account_id, dict(event.metadata), event.by)
    if event.freeze_id:
        # The event describes the account afterwards. Only its note has the request.
        (note,) = run_slices(old.queries.freeze_notes([(event.account_id, event.freeze_id)]))
        assert note is not None, "the event was made from it"
        return note.request
    if event.freeze_only or event.freeze_reason:
        return FreezeAccount(event.account_id, event.freeze_only, event.freeze_reason[:FREEZE_REASON_LENGTH_MAX])
    if event.account_id:
        # Always force a new overdraft limit. The event does not say whether the original was forced, and the replay
        # must succeed in either case.
        action = ACCOUNT_ACTIONS[event.kind] if event.overdraft_limit is None else OperatorAction.FORCE_OVERDRAFT_LIMIT
        return Operate(action, event.account_id, event.overdraft_limit or 0, event.by)
    subject = subjects[event.time]
    match subject.kind:
        case SubjectKind.PERIOD_LOCK:
            return close_period_setting(date.fromisoformat(subject.name))
        case SubjectKind.DAY_OFFSET:
            return day_offset_setting(subject.value)
        case SubjectKind.UNIT:
            # An empty `expected` stands for a unit that is not declared yet.
            return SetSetting(UNIT_SETTINGS + subject.name, b"%d" % subject.value, expected=b"")
        case SubjectKind.ACCESS:
            # Replay the token's final state, so that a token that was revoked later is not valid even for a moment.
            # A revoked token keeps its entry in the access list, with an empty role.
            return old.access[subject.name]
    return None


def describe(event: Change) -> str:
    """Describe an account change for the plan, such as "freeze alice"."""
    if event.kind not in ACCOUNT_ACTIONS:
        return f"update {event.account_id}"
    limit = "" if event.overdraft_limit is None else f" {event.overdraft_limit}"
    return f"{ACCOUNT_ACTIONS[event.kind].name.lower()} {event.account_id}{limit}"
