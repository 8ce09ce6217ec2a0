"""The outbox's tables, and all statements on them. They are written for PostgreSQL, and `for_sqlite` adapts them.

The tables are a stored format, whose number is `VERSION`. Times are nanoseconds since 1970. A ledger's id and a lineage
are hexadecimal text. `raftpay_outbox` has a row for each request, for each handler of an event, and for each expiry
that must be repeated after a loss (missing.py):

| column | meaning |
| --- | --- |
| those of `ENTRY` | See OutboxEntry. `body` is what `to_json` returns, or a Freeze or a Change as JSON. |
| name | Unique for a request or a freeze: see names.py. It is NULL in a row of version 1, until that is named. |
| digest | Set when a request is pruned. It then stands for the body, which is empty. |
| needs | The number of the entry that must be done first. |
| due_at | When a worker may take the row. It is NULL if the row is answered or parked, and negative after `add_many`. |
| behind | The number of the row behind which this one is parked, if that makes its account or its target. |
| is_blocking | Rows may be parked behind this one, so whoever answers it must wake them. |
| answered_at | When the row stopped waiting. |
| as_paid | The request as the ledger has recorded it, if that has filled in an account, an amount or a date. |
| traceparent | The span that added the request, as in the W3C header of that name. It is NULL if there was none. |
| sequence | The event's place in the ledger's order. |
| lineage | Set after a loss. Only what the ledger of this lineage says about the row may be recorded. |
| is_missing | The ledger carried it out before a loss, and it has not been seen there since. |
| repeated_at | When the ledger carried it out again after a loss. `ledger_time` keeps the original order. |

`raftpay_state` has a single row, which `OutboxState` in store.py describes. `raftpay_subscription` has a row for each
handler of events and each kind and prefix that it wants, with the time when that was added. balances.py describes
`raftpay_balance` and `raftpay_position`. Version 1 lacks those three tables, and the columns `name`, `digest`,
`amount`, `behind`, `repeated_at`, `stalled`, `sender`, `decision` and `balances_error`. A migration only adds them, and
the first process of version 2 that sends anything raises the number.

A transaction that writes does so in its first statement, because SQLite cannot wait for a lock that it needs later.
A list is passed as the JSON parameter `rows`, so that each statement has one text, and the database can keep its plan.
"""

import re
from functools import cache
from typing import Final

VERSION: Final = 2
# The columns with the fields of OutboxEntry.
ENTRY: Final = """number, key, kind, request_id, body, handler, data, added_at, state, result, error, attempts,
    ledger_time, amount"""

_ROWS: Final = "jsonb_array_elements(CAST(CAST(:rows AS TEXT) AS JSONB))"
# With `IN`, PostgreSQL would expect a hundred rows or more, and read a small table in full for a single one.
_AMONG: Final = "= ANY (ARRAY("
# All hosts go by the database's clock. SQLite has no clock of this precision, but it has only one host.
_NOW: Final = "CAST(extract(epoch FROM statement_timestamp()) * 1000000000 AS BIGINT)"
# Unlike FOR UPDATE, this does not conflict with a foreign key that refers to the row.
_LOCKED: Final = "FOR NO KEY UPDATE"
_NUMBER: Final = "CAST(v.value ->> 0 AS BIGINT)"
_IS_LISTED: Final = f"number {_AMONG}SELECT {_NUMBER} FROM {_ROWS} v))"
# These are for statements that can leave a row to whoever has locked it.
_UNLOCKED: Final = f"SELECT number FROM raftpay_outbox WHERE {_IS_LISTED} {_LOCKED} SKIP LOCKED"
_IS_LISTED_AND_UNLOCKED: Final = f"number {_AMONG}{_UNLOCKED}))"
# The conditions of two partial indexes. The databases use such an index only if a statement repeats its condition.
IS_UNNAMED: Final = "kind = 'request' AND name IS NULL"
IS_PRUNABLE: Final = "answered_at IS NOT NULL AND digest IS NULL AND NOT (state = 'review')"
# SQLite would take the index of the names for the unnamed rows, and so pass all events.
_BY_UNNAMED: Final = "/* by the index of unnamed rows */"
_IS_SERIALIZABLE: Final = "current_setting('transaction_isolation') = 'serializable'"
# The first waiting row of the key in `v`. With `=`, PostgreSQL may choose the primary key, and pass all answered rows.
_FIRST_OF_KEY: Final = """SELECT e.number FROM raftpay_outbox e
    WHERE e.answered_at IS NULL AND e.key BETWEEN v.value ->> 1 AND v.value ->> 1 ORDER BY e.key, e.number LIMIT 1"""
_BOOKED_AT: Final = "COALESCE(repeated_at, ledger_time)"
# Only one transaction can move a row out of 'waiting', and only that one runs its handler.
_MAY_ANSWER: Final = "state = 'waiting' AND COALESCE(lineage, :lineage) = :lineage"
_NEW: Final = "added_at, due_at, state, result, error, attempts, is_blocking, is_missing"
_NEW_VALUES: Final = f"{_NOW}, {_NOW}, 'waiting', '', '', 0, FALSE, FALSE"


@cache
def for_sqlite(statement: str) -> str:
    """Return a statement in SQLite's dialect. That needs no row locks, because it has one writer at a time."""
    statement = statement.replace(_ROWS, "json_each(:rows)").replace(_AMONG, "IN (SELECT * FROM (")
    # In an update that joins the list, SQLite would find each row by `IN`, and then search the whole list for its item.
    # The + keeps it from using an index for that condition, so that it goes through the list once.
    statement = re.sub(r"(json_each\(:rows\)\) v\s+WHERE )([\w.]+ IN )", r"\1+\2", statement)
    statement = statement.replace(_NOW, ":now").replace("strpos(", "instr(")
    statement = statement.replace(_BY_UNNAMED, "INDEXED BY raftpay_outbox_unnamed").replace(_IS_SERIALIZABLE, "FALSE")
    return statement.replace(_LOCKED, "").replace(" SKIP LOCKED", "")


# Only PostgreSQL gets this one. It holds until the end of the transaction.
LIMIT_LOCK_WAITS: Final = "SELECT set_config('lock_timeout', :milliseconds, TRUE)"

# The state.

STATE: Final = """SELECT version, ledger_id, lineage, compared_lineage, ancestry, pause, cursor, forks, pruned_until,
    COALESCE(stalled, ''), COALESCE(sender, ''), COALESCE(decision, ''), COALESCE(balances_error, '')
    FROM raftpay_state"""
# A process of an earlier version sends nothing from then on.
RAISE_VERSION: Final = f"UPDATE raftpay_state SET version = {VERSION} WHERE version < {VERSION}"
CREATE_STATE: Final = f"""INSERT INTO raftpay_state
        (id, version, ledger_id, lineage, compared_lineage, ancestry, pause, cursor, forks, pruned_until)
    VALUES (1, {VERSION}, :ledger_id, :lineage, :lineage, :ancestry, '', :cursor, '[]', 0)
    ON CONFLICT DO NOTHING RETURNING id"""
FORGET_OTHER_LEDGER: Final = """UPDATE raftpay_outbox
    SET lineage = NULL, sequence = NULL, ledger_time = 0, repeated_at = NULL, is_missing = FALSE
    WHERE lineage IS NOT NULL OR ledger_time > 0"""

# Adding and naming.

_NAME_IN_BODY: Final = (
    """CASE WHEN substr(body, 1, 17) = '{"type":"account"' THEN 'account ' ELSE '' END || request_id"""
)


def _find(columns: str) -> str:
    """Takes pairs of a name and its id. Returns the rows that have or might get such a name, each with that name."""
    return f"""SELECT {columns}, name FROM raftpay_outbox WHERE name {_AMONG}SELECT v.value ->> 0 FROM {_ROWS} v))
        UNION ALL SELECT {columns}, {_NAME_IN_BODY} FROM raftpay_outbox {_BY_UNNAMED}
        WHERE {IS_UNNAMED} AND request_id {_AMONG}SELECT v.value ->> 1 FROM {_ROWS} v))"""


# ON CONFLICT alone would wait for a handler that is at work on the first row, and that may wait for the caller's locks.
# But under SERIALIZABLE, looking first would make transactions conflict that add neighbouring ids.
ADD: Final = f"""INSERT INTO raftpay_outbox (name, key, kind, request_id, body, handler, data, needs, traceparent,
        ledger_time, {_NEW})
    SELECT CAST(:name AS TEXT), :key, :kind, CAST(:request_id AS TEXT), :body, :handler, :data, CAST(:needs AS BIGINT),
        CAST(:traceparent AS TEXT), 0, {_NEW_VALUES}
    WHERE ({_IS_SERIALIZABLE} OR NOT EXISTS (SELECT 1 FROM raftpay_outbox WHERE name = CAST(:name AS TEXT)))
        AND NOT EXISTS (SELECT 1 FROM raftpay_outbox {_BY_UNNAMED} WHERE {IS_UNNAMED}
            AND request_id = CAST(:request_id AS TEXT) AND {_NAME_IN_BODY} = CAST(:name AS TEXT))
    ON CONFLICT (name) DO NOTHING RETURNING number, added_at"""
FIND: Final = _find(f"{ENTRY}, digest, name IS NOT NULL, as_paid")
# Takes the name, id, place, kind and body of each row. Its negative `due_at` lets other entries go first.
ADD_MANY: Final = f"""INSERT INTO raftpay_outbox (name, key, kind, request_id, body, handler, data, traceparent,
        ledger_time, {_NEW})
    SELECT v.value ->> 0, v.value ->> 1, v.value ->> 3, v.value ->> 1, v.value ->> 4, :handler, 'null',
        CAST(:traceparent AS TEXT), 0, {_NOW}, {_NOW} - {2**63 - 1}, 'waiting', '', '', 0, FALSE, FALSE
    FROM {_ROWS} v WHERE v.value ->> 0 NOT IN (SELECT name FROM ({_find("number")}) known)
    ORDER BY CAST(v.value ->> 2 AS BIGINT) ON CONFLICT (name) DO NOTHING RETURNING name, number, added_at"""
TAKE_BACK: Final = f"DELETE FROM raftpay_outbox WHERE {_IS_LISTED}"
UNNAMED: Final = f"""SELECT request_id FROM raftpay_outbox {_BY_UNNAMED}
    WHERE {IS_UNNAMED} ORDER BY request_id LIMIT :limit"""
NAME: Final = f"""UPDATE raftpay_outbox SET name = v.value ->> 1, handler = v.value ->> 2,
        amount = COALESCE(amount, CAST(v.value ->> 4 AS BIGINT)),
        result = CASE WHEN state = 'waiting' AND result = '' THEN v.value ->> 3 ELSE result END
    FROM (SELECT value FROM {_ROWS}) v WHERE {_IS_LISTED_AND_UNLOCKED} AND number = {_NUMBER}
        AND COALESCE(name, '') = '' RETURNING number"""

# Sending.

ONE: Final = f"SELECT {ENTRY} FROM raftpay_outbox WHERE number = :number"
# Takes pairs of a number and a key. Returns those rows, and the first waiting row of each key. Each comes with the
# state of the entry that it needs, and with the ledger to send it to, unless nothing may be sent. The last column says
# whether several rows wait at all, because a row that waits alone can have no blocker.
READ: Final = f"""SELECT {ENTRY}, {IS_UNNAMED}, traceparent,
        CASE WHEN needs IS NULL THEN 'done'
            ELSE (SELECT n.state FROM raftpay_outbox n WHERE n.number = r.needs AND n.number < r.number) END,
        s.ledger_id, s.lineage,
        EXISTS (SELECT 1 FROM (SELECT 1 FROM raftpay_outbox WHERE answered_at IS NULL
            ORDER BY key, number LIMIT 1 OFFSET 1) second)
    FROM raftpay_outbox r LEFT JOIN raftpay_state s ON s.pause = '' AND s.version = {VERSION}
    WHERE number {_AMONG}SELECT {_NUMBER} FROM {_ROWS} v UNION ALL SELECT ({_FIRST_OF_KEY}) FROM {_ROWS} v))
    ORDER BY number"""
FIND_MAKERS: Final = _find("number, key, state")
# The sum keeps PostgreSQL from choosing the primary key, and passing all answered rows.
WAITING_WITH_TEXT: Final = f"""SELECT {ENTRY} FROM raftpay_outbox
    WHERE answered_at IS NULL AND number + 0 < :number AND kind = 'request'
        AND EXISTS (SELECT 1 FROM {_ROWS} v WHERE strpos(body, v.value ->> 0) > 0)"""
# After a restore of the database, another row can have the number of one that is being sent. `added_at` tells.
_IS_SAME_ROW: Final = f"number = {_NUMBER} AND added_at = CAST(v.value ->> 1 AS BIGINT)"
_AS_PAID: Final = "as_paid = COALESCE(v.value ->> 3, as_paid)"
# A missing row can be answered only by setting it aside, and must then not be repeated.
ANSWER: Final = f"""UPDATE raftpay_outbox
    SET ledger_time = CAST(v.value ->> 2 AS BIGINT), {_AS_PAID}, state = v.value ->> 4, result = v.value ->> 5,
        amount = CAST(v.value ->> 6 AS BIGINT), error = '', answered_at = {_NOW}, due_at = NULL, behind = NULL,
        is_missing = FALSE
    FROM (SELECT value FROM {_ROWS}) v WHERE {_IS_LISTED} AND {_IS_SAME_ROW} AND {_MAY_ANSWER}
    RETURNING number, is_blocking"""
# A request whose handler has failed is paid all the same, so its time is stored for the comparison after a loss.
FAIL: Final = f"""UPDATE raftpay_outbox
    SET ledger_time = COALESCE(NULLIF(ledger_time, 0), CAST(v.value ->> 2 AS BIGINT)), {_AS_PAID},
        due_at = {_NOW} + CAST(v.value ->> 4 AS BIGINT), error = :error, attempts = attempts + 1
    FROM (SELECT value FROM {_ROWS}) v WHERE {_IS_LISTED_AND_UNLOCKED} AND {_IS_SAME_ROW} AND {_MAY_ANSWER}
    RETURNING number"""
PROBE: Final = "SELECT 1"

# The worker's queue. A row that must wait for another is parked, so that no claim has to pass it again.

_IS_DUE: Final = f"due_at <= {_NOW} - :age"
FIRST_DUE: Final = f"SELECT due_at FROM raftpay_outbox WHERE {_IS_DUE} ORDER BY due_at LIMIT 1"
# The lease only keeps workers from doing the same work. Nothing is wrong if two of them do.
CLAIM: Final = f"""UPDATE raftpay_outbox SET due_at = {_NOW} + :lease
    WHERE number {_AMONG}SELECT number FROM raftpay_outbox WHERE {_IS_DUE} AND due_at >= :first
        ORDER BY due_at LIMIT :limit {_LOCKED} SKIP LOCKED))
    RETURNING number, key"""
# This locks the rows, so whoever answers one of them later sees both the mark and the parked rows.
MARK_BLOCKING: Final = f"""UPDATE raftpay_outbox SET is_blocking = TRUE
    WHERE {_IS_LISTED_AND_UNLOCKED} AND state = 'waiting' RETURNING number"""
PARK: Final = f"""UPDATE raftpay_outbox SET due_at = NULL, behind = CAST(v.value ->> 1 AS BIGINT)
    FROM (SELECT value FROM {_ROWS}) v WHERE {_IS_LISTED} AND number = {_NUMBER}"""
RELEASE: Final = f"UPDATE raftpay_outbox SET due_at = {_NOW} WHERE {_IS_LISTED}"
WAKE: Final = f"""UPDATE raftpay_outbox SET due_at = COALESCE(due_at, added_at), is_blocking = TRUE
    WHERE number {_AMONG}SELECT ({_FIRST_OF_KEY} {_LOCKED}) FROM {_ROWS} v))"""
WAKE_BEHIND: Final = f"""UPDATE raftpay_outbox SET due_at = COALESCE(due_at, added_at), behind = NULL
    WHERE behind IS NOT NULL AND behind {_AMONG}SELECT {_NUMBER} FROM {_ROWS} v))"""

# Upkeep.

# A process of version 1 that was at work during the upgrade answers a row without waking those behind it.
FORGOTTEN: Final = """SELECT DISTINCT behind FROM raftpay_outbox r WHERE behind IS NOT NULL
    AND COALESCE((SELECT b.state FROM raftpay_outbox b WHERE b.number = r.behind), '') <> 'waiting'"""
BACKLOG: Final = f"SELECT count(*), {_NOW} - min(added_at) FROM raftpay_outbox WHERE answered_at IS NULL"
FAILING: Final = f"SELECT {ENTRY} FROM raftpay_outbox WHERE error > '' ORDER BY number LIMIT 100"
COUNT_IN_REVIEW: Final = "SELECT count(*) FROM raftpay_outbox WHERE state = 'review'"
IN_REVIEW: Final = f"""SELECT {ENTRY} FROM raftpay_outbox
    WHERE state = 'review' AND number > :number ORDER BY number LIMIT :limit"""
# The lineage keeps an answer from before a loss out, which the comparison would not see.
RESOLVE: Final = f"""UPDATE raftpay_outbox
    SET state = :state, ledger_time = :ledger_time, amount = CAST(:amount AS BIGINT), as_paid = CAST(:as_paid AS TEXT),
        answered_at = {_NOW}
    WHERE number = :number AND state = 'review'
        AND EXISTS (SELECT 1 FROM raftpay_state WHERE pause = '' AND lineage = :lineage {_LOCKED})
    RETURNING number"""
PRUNABLE: Final = f"""SELECT number, kind, CASE WHEN kind = 'request' THEN body END FROM raftpay_outbox
    WHERE {IS_PRUNABLE} AND answered_at < {_NOW} - :keep AND NOT is_missing AND NOT ({IS_UNNAMED})
    ORDER BY answered_at LIMIT :limit"""
DELETE: Final = f"DELETE FROM raftpay_outbox WHERE {_IS_LISTED_AND_UNLOCKED} AND NOT is_missing RETURNING {_BOOKED_AT}"
SHRINK: Final = f"""UPDATE raftpay_outbox
    SET digest = v.value ->> 1, body = '', data = 'null', as_paid = NULL, traceparent = NULL, lineage = NULL
    FROM (SELECT value FROM {_ROWS}) v WHERE {_IS_LISTED_AND_UNLOCKED} AND number = {_NUMBER} AND NOT is_missing
    RETURNING {_BOOKED_AT}"""
NOTE_PRUNED: Final = "UPDATE raftpay_state SET pruned_until = :time WHERE pruned_until < :time"

# Events. The statements on subscriptions take pairs of a handler and a kind.

_IS_PAIR: Final = "s.handler = v.value ->> 0 AND s.kind = v.value ->> 1"
SUBSCRIPTIONS: Final = "SELECT handler, kind, added_at FROM raftpay_subscription"
SUBSCRIBE: Final = f"""INSERT INTO raftpay_subscription (handler, kind, added_at)
    SELECT v.value ->> 0, v.value ->> 1, {_NOW} FROM {_ROWS} v
    WHERE NOT EXISTS (SELECT 1 FROM raftpay_subscription s WHERE {_IS_PAIR})
    ON CONFLICT DO NOTHING RETURNING handler"""
UNSUBSCRIBE: Final = f"""DELETE FROM raftpay_subscription AS s
    WHERE handler = :handler AND NOT EXISTS (SELECT 1 FROM {_ROWS} v WHERE {_IS_PAIR}) RETURNING kind"""
STALL: Final = "UPDATE raftpay_state SET stalled = :stalled WHERE cursor = :cursor"
END_STALL: Final = "UPDATE raftpay_state SET stalled = NULL"
MOVE_CURSOR: Final = """UPDATE raftpay_state SET cursor = :new, forks = :forks, stalled = NULL
    WHERE cursor = :old RETURNING id"""
ADD_EVENTS: Final = f"""INSERT INTO raftpay_outbox (key, kind, request_id, body, handler, data, sequence, ledger_time,
        {_NEW})
    SELECT v.value ->> 1, 'event', v.value ->> 2, v.value ->> 3, v.value ->> 4, 'null', {_NUMBER},
        CAST(v.value ->> 5 AS BIGINT), {_NEW_VALUES}
    FROM {_ROWS} v ORDER BY {_NUMBER}"""
_IS_KEPT_EVENT: Final = "kind = 'event' AND state <> 'lost' AND sequence IS NOT NULL"
# Of the events that no loss has taken, a later one has a higher number.
KEPT_EVENTS: Final = f"""SELECT number, sequence, ledger_time, handler FROM raftpay_outbox
    WHERE {_IS_KEPT_EVENT} AND number > :number AND sequence > :sequence ORDER BY number LIMIT :limit"""
_IS_LOST_EVENT: Final = "kind = 'event' AND sequence > :sequence"
DROP_EVENTS: Final = f"""UPDATE raftpay_outbox SET state = 'lost', error = '', answered_at = {_NOW}, due_at = NULL
    WHERE {_IS_LOST_EVENT} AND state = :state"""
ADD_UNDOING: Final = f"""INSERT INTO raftpay_outbox (key, kind, request_id, body, handler, data, ledger_time, {_NEW})
    SELECT key, 'undo', request_id, body, handler, data, 0, {_NEW_VALUES}
    FROM raftpay_outbox WHERE {_IS_LOST_EVENT} AND state = 'done' ORDER BY number DESC"""
WAKE_ALL: Final = "UPDATE raftpay_outbox SET due_at = added_at WHERE answered_at IS NULL AND due_at IS NULL"

# The table of balances.

POSITION: Final = "SELECT prefixes, cursor, ledger_time FROM raftpay_position"
MOVE_POSITION: Final = """INSERT INTO raftpay_position AS p (id, prefixes, cursor, ledger_time)
    SELECT 1, :prefixes, :cursor, :time
    WHERE CAST(:old_cursor AS TEXT) = '' OR EXISTS (SELECT 1 FROM raftpay_position)
    ON CONFLICT (id) DO UPDATE SET prefixes = excluded.prefixes, cursor = excluded.cursor,
        ledger_time = excluded.ledger_time WHERE p.cursor = :old_cursor AND p.prefixes = :old_prefixes
    RETURNING id"""
NOTE_BALANCES_ERROR: Final = "UPDATE raftpay_state SET balances_error = CAST(:error AS TEXT)"
CLEAR_POSITION: Final = "DELETE FROM raftpay_position"
CLEAR_BALANCES: Final = "DELETE FROM raftpay_balance"
DELETE_BALANCES: Final = "DELETE FROM raftpay_balance WHERE strpos(id, :prefix) = 1"
PUT_BALANCES: Final = f"""INSERT INTO raftpay_balance (id, currency, balance, debits_pending, credits_pending, status)
    SELECT v.value ->> 0, v.value ->> 1, CAST(v.value ->> 2 AS BIGINT), CAST(v.value ->> 3 AS BIGINT),
        CAST(v.value ->> 4 AS BIGINT), v.value ->> 5 FROM {_ROWS} v WHERE TRUE
    ON CONFLICT (id) DO UPDATE SET balance = excluded.balance, debits_pending = excluded.debits_pending,
        credits_pending = excluded.credits_pending"""
PUT_STATUSES: Final = f"""UPDATE raftpay_balance SET status = v.value ->> 1 FROM (SELECT value FROM {_ROWS}) v
    WHERE raftpay_balance.id {_AMONG}SELECT v.value ->> 0 FROM {_ROWS} v)) AND raftpay_balance.id = v.value ->> 0
        AND status <> v.value ->> 1"""

# After a loss.

BEGIN_PAUSE: Final = "UPDATE raftpay_state SET pause = :pause WHERE lineage = :known AND pause = ''"
EXPLAIN_PAUSE: Final = "UPDATE raftpay_state SET pause = :pause WHERE lineage = :known AND pause <> ''"
NAME_SENDER: Final = "UPDATE raftpay_state SET sender = :sender WHERE sender IS NULL"
BEGIN_COMPARISON: Final = """UPDATE raftpay_state SET compared_lineage = :lineage
    WHERE compared_lineage = :compared AND lineage = :known AND pause <> '' RETURNING id"""
# From here on, a stalled sender cannot record an answer of the old ledger, which the comparison would not see.
FENCE: Final = "UPDATE raftpay_outbox SET lineage = :lineage WHERE answered_at IS NULL OR is_missing"
_IS_GIVEN_UP: Final = "result IN ('given_up', 'lost')"
# A freeze that existed already may have come back from an earlier loss, with a time that does not show when it did.
SUSPECT: Final = f"""UPDATE raftpay_outbox SET is_missing = TRUE, lineage = :lineage
    WHERE ({_BOOKED_AT} > :since OR (kind = 'freeze' AND result = 'exists' AND name IS NOT NULL AND ledger_time > 0))
        AND kind IN ('request', 'freeze', 'expiry') AND state IN ('waiting', 'done')
        AND NOT {_IS_GIVEN_UP} AND digest IS NULL"""
LOST_ENTRY: Final = f"{ENTRY}, as_paid, needs, {_BOOKED_AT}"
MISSING: Final = f"""SELECT {LOST_ENTRY} FROM raftpay_outbox
    WHERE is_missing AND (ledger_time, number) > (:time, :number) AND ledger_time <= :until
    ORDER BY ledger_time, number LIMIT :limit"""
FIRST_MISSING: Final = "SELECT min(ledger_time) FROM raftpay_outbox WHERE is_missing"
FIRST_MISSING_IDS: Final = """SELECT request_id, count(*) OVER () FROM raftpay_outbox
    WHERE is_missing AND kind <> 'expiry' ORDER BY ledger_time, number LIMIT :limit"""
UNNAMED_FREEZE: Final = "SELECT 1 FROM raftpay_outbox WHERE is_missing AND kind = 'freeze' AND name IS NULL LIMIT 1"
FOUND: Final = f"""UPDATE raftpay_outbox
    SET is_missing = FALSE, repeated_at = NULLIF(CAST(v.value ->> 1 AS BIGINT), ledger_time)
    FROM (SELECT value FROM {_ROWS}) v
    WHERE {_IS_LISTED} AND number = {_NUMBER} AND is_missing AND lineage = :lineage"""
NEWEST_PRUNED: Final = f"""SELECT request_id, {_BOOKED_AT} FROM raftpay_outbox
    WHERE digest IS NOT NULL AND state = 'done' AND name = request_id ORDER BY number DESC LIMIT 1"""
# Another process may have ended the pause. The lock keeps it as it is.
_IS_PAUSED: Final = f"EXISTS (SELECT 1 FROM raftpay_state WHERE pause <> '' AND compared_lineage = :lineage {_LOCKED})"
ADD_EXPIRIES: Final = f"""INSERT INTO raftpay_outbox (name, key, kind, request_id, body, handler, data, ledger_time,
        lineage, added_at, answered_at, state, result, error, attempts, is_blocking, is_missing)
    SELECT 'expiry ' || (v.value ->> 1), v.value ->> 2, 'expiry', v.value ->> 1, v.value ->> 2, '', 'null', {_NUMBER},
        CAST(:lineage AS TEXT), {_NOW}, {_NOW}, 'done', '', '', 0, FALSE, TRUE
    FROM {_ROWS} v WHERE {_IS_PAUSED} ON CONFLICT (name) DO NOTHING"""
DROP_EXPIRIES: Final = """DELETE FROM raftpay_outbox
    WHERE is_missing AND kind = 'expiry' AND ledger_time > :time RETURNING number"""
DECIDE: Final = """UPDATE raftpay_state SET decision = :new
    WHERE pause <> '' AND compared_lineage = :lineage AND COALESCE(decision, '') = :old RETURNING id"""
WAITING_OR_GONE: Final = f"""SELECT {LOST_ENTRY} FROM raftpay_outbox
    WHERE kind IN ('request', 'freeze') AND NOT is_missing AND (state = 'waiting'
        OR (state = 'review' AND result = 'set_aside' AND lineage = :lineage)
        OR ((state = 'lost' OR {_IS_GIVEN_UP}) AND (lineage = :lineage OR {_BOOKED_AT} > :since)))"""
DONE_AMONG: Final = f"""SELECT request_id FROM raftpay_outbox
    WHERE name {_AMONG}SELECT v.value ->> 0 FROM {_ROWS} v)) AND state = 'done'"""
# The row waits until its handler has been told.
GIVE_UP: Final = f"""UPDATE raftpay_outbox
    SET state = 'waiting', result = v.value ->> 1, is_missing = FALSE, lineage = :lineage, answered_at = NULL,
        due_at = CASE WHEN state = 'done' THEN {_NOW} ELSE due_at END
    FROM (SELECT value FROM {_ROWS}) v WHERE {_IS_LISTED} AND number = {_NUMBER} AND {_IS_PAUSED}
        AND (state = 'waiting' OR is_missing) AND NOT {_IS_GIVEN_UP}
    RETURNING number, result"""
RESUME: Final = """UPDATE raftpay_state SET pause = '', lineage = :lineage, ancestry = :ancestry, decision = NULL
    WHERE compared_lineage = :lineage AND COALESCE(decision, '') = :decision
        AND NOT EXISTS (SELECT 1 FROM raftpay_outbox WHERE is_missing)"""

# Comparing with the ledger.

BALANCES_AND_POSITION: Final = """SELECT p.prefixes, p.cursor, p.ledger_time,
        b.id, b.currency, b.balance, b.debits_pending, b.credits_pending, b.status
    FROM raftpay_position p LEFT JOIN raftpay_balance b ON TRUE"""
TO_CHECK: Final = f"""SELECT {LOST_ENTRY} FROM raftpay_outbox
    WHERE number > :number AND kind = 'request' AND digest IS NULL AND state <> 'review'
        AND (answered_at IS NULL OR answered_at >= :since)
    ORDER BY number LIMIT :limit"""
STILL_WAITING: Final = f"SELECT number, request_id FROM raftpay_outbox WHERE {_IS_LISTED} AND state = 'waiting'"
FIRST_ADDED: Final = "SELECT (SELECT added_at FROM raftpay_outbox ORDER BY number LIMIT 1)"
