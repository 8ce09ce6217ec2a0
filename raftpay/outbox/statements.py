"""The outbox's two tables, and all statements on them. They are written for PostgreSQL, and `for_sqlite` adapts them.

The tables are a stored format, whose number is `VERSION`. Times are nanoseconds since 1970. A ledger's id and a lineage
are hexadecimal text. `raftpay_outbox` has a row for each request, and for each handler of an event:

| column | meaning |
| --- | --- |
| those of `ENTRY` | See OutboxEntry. `body` is what `to_json` returns, or a Freeze or a Change as JSON. |
| needs | The number of the entry that must be done first. |
| due_at | When a worker may take the row. It is NULL if the row is answered, or parked behind another of its key. |
| is_blocking | Rows of this key may be parked, so whoever answers this row must wake the next one. |
| answered_at | When the row stopped waiting. |
| as_paid | The request with fixed amounts, if its own amounts came from a balance. |
| traceparent | The span that added the request, as in the W3C header of that name. It is NULL if there was none. |
| sequence | The event's place in the ledger's order. |
| lineage | Set after a loss. Only what the ledger of this lineage says about the row may be recorded. |
| is_missing | The ledger carried it out before a loss, and it has not been seen there since. |

`raftpay_state` has a single row, which `OutboxState` in store.py describes.

A transaction that writes does so in its first statement, because SQLite cannot wait for a lock that it needs later.
A list is passed as the JSON parameter `rows`, so that each statement has one text, and the database can keep its plan.
"""

from functools import cache
from typing import Final

VERSION: Final = 1
# The columns with the fields of OutboxEntry.
ENTRY: Final = """number, key, kind, request_id, body, handler, data, added_at, state, result, error, attempts,
    ledger_time"""

_ROWS: Final = "jsonb_array_elements(CAST(CAST(:rows AS TEXT) AS JSONB))"
# With `IN`, PostgreSQL would expect a hundred rows or more, and read a small table in full for a single one.
_AMONG: Final = "= ANY (ARRAY("
_NUMBER: Final = "CAST(v.value ->> 0 AS BIGINT)"
_IS_LISTED: Final = f"number {_AMONG}SELECT {_NUMBER} FROM {_ROWS} v))"
# The first waiting row of the key in `v`. With `=`, PostgreSQL may choose the primary key, and pass all answered rows.
_FIRST_OF_KEY: Final = """SELECT e.number FROM raftpay_outbox e
    WHERE e.answered_at IS NULL AND e.key BETWEEN v.value ->> 1 AND v.value ->> 1 ORDER BY e.key, e.number LIMIT 1"""
# Only one transaction can move a row out of 'waiting', and only that one runs its handler.
_MAY_ANSWER: Final = "state = 'waiting' AND COALESCE(lineage, :lineage) = :lineage"
_NEW: Final = "added_at, due_at, state, result, error, attempts, is_blocking, is_missing"
_NEW_VALUES: Final = ":now, :now, 'waiting', '', '', 0, FALSE, FALSE"


@cache
def for_sqlite(statement: str) -> str:
    """Return a statement in SQLite's dialect. That needs no row locks, because it has one writer at a time."""
    statement = statement.replace(_ROWS, "json_each(:rows)").replace(_AMONG, "IN (SELECT * FROM (")
    return statement.replace(" FOR UPDATE", "").replace(" SKIP LOCKED", "")


# The state.

STATE: Final = """SELECT version, ledger_id, lineage, compared_lineage, ancestry, pause, cursor, forks, pruned_until
    FROM raftpay_state"""
CREATE_STATE: Final = f"""INSERT INTO raftpay_state
        (id, version, ledger_id, lineage, compared_lineage, ancestry, pause, cursor, forks, pruned_until)
    VALUES (1, {VERSION}, :ledger_id, :lineage, :lineage, :ancestry, '', :cursor, '[]', 0)
    ON CONFLICT DO NOTHING RETURNING id"""
FORGET_OTHER_LEDGER: Final = """UPDATE raftpay_outbox
    SET lineage = NULL, sequence = NULL, ledger_time = 0, is_missing = FALSE
    WHERE lineage IS NOT NULL OR ledger_time > 0"""

# Adding and sending.

ADD: Final = f"""INSERT INTO raftpay_outbox (key, kind, request_id, body, handler, data, needs, traceparent,
        ledger_time, {_NEW})
    VALUES (:key, :kind, :request_id, :body, :handler, :data, :needs, :traceparent, 0, {_NEW_VALUES})
    RETURNING number"""
ONE: Final = f"SELECT {ENTRY} FROM raftpay_outbox WHERE number = :number"
# Takes pairs of a number and a key. Returns those rows, and the first waiting row of each key. Each comes with the
# state of the entry that it needs, and with the ledger to send it to, unless nothing may be sent.
READ: Final = f"""SELECT {ENTRY}, traceparent,
        CASE WHEN needs IS NULL THEN 'done'
            ELSE (SELECT n.state FROM raftpay_outbox n WHERE n.number = r.needs AND n.number < r.number) END,
        s.ledger_id, s.lineage
    FROM raftpay_outbox r LEFT JOIN raftpay_state s ON s.pause = '' AND s.version = {VERSION}
    WHERE number {_AMONG}SELECT {_NUMBER} FROM {_ROWS} v UNION ALL SELECT ({_FIRST_OF_KEY}) FROM {_ROWS} v))
    ORDER BY number"""
# After a restore of the database, another row can have the number of one that is being sent. `added_at` tells.
_IS_SAME_ROW: Final = f"{_IS_LISTED} AND number = {_NUMBER} AND added_at = CAST(v.value ->> 1 AS BIGINT)"
_AS_PAID: Final = "as_paid = COALESCE(v.value ->> 3, as_paid)"
# A missing row can be answered only by setting it aside, and must then not be repeated.
ANSWER: Final = f"""UPDATE raftpay_outbox
    SET ledger_time = CAST(v.value ->> 2 AS BIGINT), {_AS_PAID}, state = v.value ->> 4, result = v.value ->> 5,
        error = '', answered_at = :now, due_at = NULL, is_missing = FALSE
    FROM (SELECT value FROM {_ROWS}) v WHERE {_IS_SAME_ROW} AND {_MAY_ANSWER} RETURNING number, is_blocking"""
# A request whose handler has failed is paid all the same, so its time is stored for the comparison after a loss.
FAIL: Final = f"""UPDATE raftpay_outbox
    SET ledger_time = COALESCE(NULLIF(ledger_time, 0), CAST(v.value ->> 2 AS BIGINT)), {_AS_PAID},
        due_at = CAST(v.value ->> 4 AS BIGINT), error = :error, attempts = attempts + 1
    FROM (SELECT value FROM {_ROWS}) v WHERE {_IS_SAME_ROW} AND {_MAY_ANSWER}"""
LOCK: Final = f"""UPDATE raftpay_outbox SET attempts = attempts
    WHERE number = :number AND added_at = :added_at AND {_MAY_ANSWER} RETURNING number"""
PROBE: Final = "SELECT 1"

# The worker's queue. A row that is not the first of its key is parked, so that no claim has to pass it again.

IS_ANY_DUE: Final = "SELECT number FROM raftpay_outbox WHERE due_at <= :now ORDER BY due_at LIMIT 1"
# The lease only keeps workers from doing the same work. Nothing is wrong if two of them do.
CLAIM: Final = f"""UPDATE raftpay_outbox SET due_at = :until
    WHERE number {_AMONG}SELECT number FROM raftpay_outbox WHERE due_at <= :now
        ORDER BY due_at LIMIT :limit FOR UPDATE SKIP LOCKED))
    RETURNING number, key"""
# This locks the rows, so whoever answers one of them later sees both the mark and the parked rows.
MARK_BLOCKING: Final = f"""UPDATE raftpay_outbox SET is_blocking = TRUE
    WHERE number {_AMONG}SELECT number FROM raftpay_outbox WHERE {_IS_LISTED} AND state = 'waiting'
        FOR UPDATE SKIP LOCKED))
    RETURNING key"""
PARK: Final = f"UPDATE raftpay_outbox SET due_at = NULL WHERE {_IS_LISTED}"
RELEASE: Final = f"UPDATE raftpay_outbox SET due_at = :now WHERE {_IS_LISTED}"
WAKE: Final = f"""UPDATE raftpay_outbox SET due_at = COALESCE(due_at, added_at), is_blocking = TRUE
    WHERE number {_AMONG}SELECT ({_FIRST_OF_KEY} FOR UPDATE) FROM {_ROWS} v))"""

# Upkeep.

BACKLOG: Final = "SELECT count(*), min(added_at) FROM raftpay_outbox WHERE answered_at IS NULL"
FAILING: Final = f"SELECT {ENTRY} FROM raftpay_outbox WHERE error > '' ORDER BY number LIMIT 100"
PRUNE: Final = f"""DELETE FROM raftpay_outbox
    WHERE number {_AMONG}SELECT number FROM raftpay_outbox WHERE answered_at < :before AND NOT is_missing
        ORDER BY answered_at LIMIT :limit FOR UPDATE SKIP LOCKED))
    RETURNING ledger_time"""
NOTE_PRUNED: Final = "UPDATE raftpay_state SET pruned_until = :time WHERE pruned_until < :time"

# Events.

MOVE_CURSOR: Final = "UPDATE raftpay_state SET cursor = :new, forks = :forks WHERE cursor = :old RETURNING id"
ADD_EVENTS: Final = f"""INSERT INTO raftpay_outbox (key, kind, request_id, body, handler, data, sequence, ledger_time,
        {_NEW})
    SELECT v.value ->> 1, 'event', v.value ->> 2, v.value ->> 3, v.value ->> 4, 'null', {_NUMBER},
        CAST(v.value ->> 5 AS BIGINT), {_NEW_VALUES}
    FROM {_ROWS} v ORDER BY {_NUMBER}"""
_IS_LOST_EVENT: Final = "kind = 'event' AND sequence > :sequence"
DROP_EVENTS: Final = f"""UPDATE raftpay_outbox SET state = 'lost', error = '', answered_at = :now, due_at = NULL
    WHERE {_IS_LOST_EVENT} AND state = :state"""
ADD_UNDOING: Final = f"""INSERT INTO raftpay_outbox (key, kind, request_id, body, handler, data, ledger_time, {_NEW})
    SELECT key, 'undo', request_id, body, handler, data, 0, {_NEW_VALUES}
    FROM raftpay_outbox WHERE {_IS_LOST_EVENT} AND state = 'done' ORDER BY number DESC"""
WAKE_ALL: Final = "UPDATE raftpay_outbox SET due_at = added_at WHERE answered_at IS NULL AND due_at IS NULL"

# After a loss.

BEGIN_PAUSE: Final = "UPDATE raftpay_state SET pause = :pause WHERE lineage = :known AND pause = ''"
EXPLAIN_PAUSE: Final = "UPDATE raftpay_state SET pause = :pause WHERE lineage = :known AND pause <> ''"
BEGIN_COMPARISON: Final = """UPDATE raftpay_state SET compared_lineage = :lineage
    WHERE compared_lineage = :compared AND lineage = :known AND pause <> '' RETURNING id"""
# From here on, a stalled sender cannot record an answer of the old ledger, which the comparison would not see.
FENCE: Final = "UPDATE raftpay_outbox SET lineage = :lineage WHERE answered_at IS NULL OR is_missing"
_WAS_PAID_SINCE: Final = "ledger_time > :since AND state IN ('waiting', 'done')"
# Of the freezes and unfreezes of an account, only the last should still be in effect.
SUSPECT: Final = f"""UPDATE raftpay_outbox SET is_missing = TRUE, lineage = :lineage
    WHERE {_WAS_PAID_SINCE} AND (kind = 'request' OR number IN (
        SELECT max(number) FROM raftpay_outbox WHERE kind = 'freeze' AND {_WAS_PAID_SINCE} GROUP BY request_id))"""
MISSING: Final = f"""SELECT {ENTRY}, as_paid FROM raftpay_outbox
    WHERE is_missing AND (ledger_time, number) > (:time, :number) ORDER BY ledger_time, number LIMIT :limit"""
COUNT_MISSING: Final = "SELECT count(*) FROM raftpay_outbox WHERE is_missing"
FOUND: Final = f"""UPDATE raftpay_outbox SET is_missing = FALSE, ledger_time = CAST(v.value ->> 1 AS BIGINT)
    FROM (SELECT value FROM {_ROWS}) v
    WHERE {_IS_LISTED} AND number = {_NUMBER} AND is_missing AND lineage = :lineage"""
AT_RISK: Final = f"""SELECT {ENTRY}, needs, is_missing FROM raftpay_outbox
    WHERE number > :number AND kind IN ('request', 'freeze') AND (state = 'waiting' OR lineage = :lineage)
    ORDER BY number LIMIT :limit"""
# Another process may have ended the pause, and paid a row since it was looked up. The lock keeps the pause as it is.
HOLD_PAUSE: Final = """UPDATE raftpay_state SET pause = pause
    WHERE pause <> '' AND compared_lineage = :lineage RETURNING id"""
# A sender later answers the row as cancelled, and runs its handler.
GIVE_UP_WAITING: Final = f"""UPDATE raftpay_outbox SET result = 'given_up', is_missing = FALSE, ledger_time = 0
    WHERE {_IS_LISTED} AND state = 'waiting'"""
GIVE_UP_DONE: Final = """UPDATE raftpay_outbox SET state = 'lost', is_missing = FALSE
    WHERE number = :number AND state = 'done' AND is_missing RETURNING number"""
RESUME: Final = """UPDATE raftpay_state SET pause = '', lineage = :lineage, ancestry = :ancestry
    WHERE compared_lineage = :lineage AND NOT EXISTS (SELECT 1 FROM raftpay_outbox WHERE is_missing) RETURNING id"""
