"""What the access list shows of each token, and when its last use is saved. test_tokens.py has whole clusters."""

import pytest

from raftpay.model import Access, AuditEvent, Command
from raftpay.model.protocol import AccessInfo, ExpiringClient
from raftpay.model.types import TOKEN_EXPIRY_VERSION
from raftpay.server.rpc.callers import known_client
from raftpay.server.rpc.tokens import USES_NAME, TokenTracker, expiring_tokens
from tests.harness.tables import case, table

HOUR_NS = 3600 * 10**9
GRANTED_AT = 100 * HOUR_NS
NOW = 200 * HOUR_NS
PAYER = Access("app", "payer", b"hash")


def grant(node, *entries):
    node.ledger.apply(Command(GRANTED_AT, [AuditEvent("root", "add_access", entry) for entry in entries]))


def uses_after_restart(node):
    return [access.last_used_at for access in TokenTracker(node, lambda: NOW).access_list()]


@table(
    "entry, expires_at, is_expired",
    {
        "for ever": case(entry=PAYER, expires_at=None, is_expired=False),
        "its last nanosecond": case(entry=PAYER.until(NOW + 1), expires_at=NOW + 1, is_expired=False),
        "its time has come": case(entry=PAYER.until(NOW), expires_at=NOW, is_expired=True),
        "long ago": case(entry=PAYER.until(NOW - HOUR_NS), expires_at=NOW - HOUR_NS, is_expired=True),
    },
)
def test_a_token_is_listed_as_expired_from_the_moment_when_it_loses_its_rights(node, entry, expires_at, is_expired):
    grant(node, entry)
    tokens = TokenTracker(node, lambda: NOW)
    caller = known_client("app", "payer")

    (listed,) = tokens.access_list()

    assert listed == AccessInfo("app", "payer", "", created_at=GRANTED_AT, expires_at=expires_at, is_expired=is_expired)
    assert tokens.current(caller).operations == (set() if is_expired else caller.operations)


def test_the_list_shows_the_limits_of_a_token(node):
    grant(node, Access("shop", "payer", b"hash", "shop:").without("capture"))

    (listed,) = TokenTracker(node, lambda: NOW).access_list()

    assert listed == AccessInfo("shop", "payer", "shop:", ("capture",), created_at=GRANTED_AT)


@table(
    "left_s, is_reported",
    {
        "an hour before": case(left_s=3600, is_reported=False),
        "less than an hour before": case(left_s=3599, is_reported=True),
        "less than an hour after": case(left_s=-3599, is_reported=True),
        "an hour after": case(left_s=-3600, is_reported=False),
    },
)
def test_a_token_for_four_hours_is_reported_within_an_hour_of_its_expiry(node, left_s, is_reported):
    expires_at = GRANTED_AT + 4 * HOUR_NS
    grant(node, PAYER.until(expires_at), Access("lasting", "payer", b"hash"))

    reported = expiring_tokens(node.ledger, expires_at - left_s * 10**9)

    assert reported == ([ExpiringClient("app", left_s)] if is_reported else [])


def test_a_token_whose_time_of_grant_is_unknown_is_still_reported_before_its_expiry(node):
    grant_event = AuditEvent("root", "add_access", PAYER.until(NOW))
    node.ledger.apply(Command(GRANTED_AT, [grant_event]), version=TOKEN_EXPIRY_VERSION - 1)

    assert expiring_tokens(node.ledger, NOW - HOUR_NS) == [ExpiringClient("app", 3600)]


@pytest.mark.parametrize(("second_use", "saved"), [(NOW + HOUR_NS, NOW), (NOW + HOUR_NS + 1, NOW + HOUR_NS + 1)])
def test_a_use_is_saved_at_most_once_an_hour(node, second_use, saved):
    grant(node, PAYER)
    times = [NOW]
    tokens = TokenTracker(node, lambda: times[-1])

    tokens.note_use("app")
    times.append(second_use)
    tokens.note_use("app")
    node.run_s(0.1)

    assert tokens.access_list()[0].last_used_at == second_use
    assert uses_after_restart(node) == [saved]


def test_the_uses_that_come_during_a_save_share_the_next_one(node):
    saves = []
    node.background.run = lambda _steps, then: saves.append(then)
    grant(node, *(Access(name, "payer", b"hash") for name in "abc"))
    tokens = TokenTracker(node, lambda: NOW)

    for name in "abc":
        tokens.note_use(name)

    for _ in range(2):
        assert len(saves) == 1
        saves.pop()(None)
    assert saves == []


def test_a_damaged_file_of_uses_does_not_keep_a_node_from_starting(node):
    grant(node, PAYER)
    node.disk.put_files({USES_NAME: b"{"})

    assert uses_after_restart(node) == [None]
