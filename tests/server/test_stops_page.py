"""The runbook's first table has a row for every reason for which a node refuses all writes.

The reasons are read from the source of the functions that decide. So a new one fails here until it has a row.
"""

import ast
import inspect
from textwrap import dedent

import pytest

from raftpay.failover.fence import Fence
from raftpay.health.conditions import CONDITIONS, STOPPED
from raftpay.raft.engine import Engine
from raftpay.raft.node import RaftNode
from raftpay.raft.rules.elections import Elections
from raftpay.server.backup_mode import BackupMode
from raftpay.server.lifecycle import RULES, Lifecycle
from raftpay.server.watch.data_watch import DataWatch
from raftpay.server.writes.group_commit import GroupCommit
from tests.manual import ROOT

# The beginnings of the rows that several reasons share.
NEW_LEADER = "The leader is changing"
NO_VOTE = "No leader, and nodes say that they have no vote"
WAITING = "No leader, and most nodes are up"
TARGET = "The leader has not reached the backup target"
DISKS_FULL = "The disks of some nodes are full"
DISPUTE = "The ledgers differ"
FORK = "The log has forked"
CLOSED = "Another cluster has taken over"
UNOPENED = "The restored ledger has not been opened"
LAZY = "After `restore --lazy`"
# Marks a reason that concerns one request only.
ONE_REQUEST = None

# For each function, a piece of each of its answers, and the row for it or the function from which it comes.
DECISIONS = {
    RaftNode.is_ready: {
        "may_answer": Engine.may_answer,
        "knows_majority_clocks": NEW_LEADER,
        "failure.done": "Every node stops at the same log entry",
        "is_pending": NEW_LEADER,
    },
    Engine.may_answer: {"is_ready": NEW_LEADER, "may_read_before_no_op": DISKS_FULL, "dispute": DISPUTE},
    RaftNode.waits_for: {
        "mismatch": WAITING,
        "refusal": WAITING,
        "why": NO_VOTE,
        "dispute": DISPUTE,
        "obstacle": Elections.obstacle,
    },
    Elections.obstacle: {
        "has forked": FORK,
        "brought it up to date": NO_VOTE,
        "new or an older copy": NO_VOTE,
        "lacks entries": NO_VOTE,
    },
    Lifecycle.check_writable: {
        "NotLeaderError": RaftNode.is_ready,
        "{cause}": Lifecycle.outage_cause,
        "(refusal)": UNOPENED,  # And the other STATES.
    },
    Lifecycle.outage_cause: {
        "_FORKED": FORK,
        "too few members": "Too few members can store a payment",
        "_fence.refusal": Fence.refusal,
        "mode.refusal": BackupMode.refusal,
        "host_refusal": DataWatch.refusal,
    },
    Fence.refusal: {
        "_worker.problem": "An object in the backup is damaged",
        "another cluster has taken over": CLOSED,
        "_shipping.fork": "The disks are older copies or clones",
        "when the target is back": TARGET,
    },
    BackupMode.refusal: {
        "is to be synchronous": TARGET,
        "has no [backup]": "The backup is synchronous, but",
        "does not take the log": TARGET,
    },
    DataWatch.refusal: {"has supplied": "A file was deleted", "the snapshots in": "The snapshots were deleted"},
    GroupCommit.refusal: {
        "mode.refusal": BackupMode.refusal,
        "cause": Lifecycle.outage_cause,
        "Free some space": DISKS_FULL,
        "does not store": "A majority does not store what it is sent",
        "str(error)": "The clocks disagree",
    },
    GroupCommit.submit: {"STOPPING": NEW_LEADER},
    GroupCommit._enqueue: {"TOO_LARGE": ONE_REQUEST, "OVERLOADED": "Writes are refused as `overloaded`"},
    GroupCommit._try_refuse: {
        "TOO_EARLY": ONE_REQUEST,
        "DISK_FULL": DISKS_FULL,
        "OVERLOADED": ONE_REQUEST,
        "OUT_OF_TURN": ONE_REQUEST,
        "TARGET_ENDED": LAZY,
    },
}
STATES = {
    "unconfirmed": TARGET,
    "unopened": UNOPENED,
    "fenced": TARGET,
    "leaderless": NEW_LEADER,
    "standby": "This is a standby",
    "closed": CLOSED,
}
FINDINGS = {
    "no_quorum": "No leader, and most nodes are down",
    "payments_refused": GroupCommit.refusal,
    "ledger_closed": CLOSED,
    "ledger_unopened": UNOPENED,
}


def function_of(decision):
    return decision.fget if isinstance(decision, property) else decision


def alternatives(value):
    match value:
        case ast.BoolOp(values=parts):
            return [text for part in parts for text in alternatives(part)]
        case ast.IfExp(body=body, orelse=otherwise):
            return alternatives(body) + alternatives(otherwise)
        case None | ast.Constant(value="" | True | False) | ast.Compare(ops=[ast.IsNot()]):
            return []
    return [ast.unparse(value)]


def answers_of(decision):
    """Yield the source of all that a function returns, raises or refuses a call with."""
    for node in ast.walk(ast.parse(dedent(inspect.getsource(function_of(decision))))):
        match node:
            case ast.Return(value=value) | ast.Raise(exc=value):
                yield from alternatives(value)
            case ast.Call(func=ast.Attribute(attr="refuse")):
                yield ast.unparse(node)


@pytest.mark.parametrize("decision", DECISIONS, ids=lambda decision: function_of(decision).__qualname__)
def test_every_answer_of_a_deciding_function_is_listed(decision):
    pieces = DECISIONS[decision]
    # An answer that is not listed stands for itself.
    found = [next((piece for piece in pieces if piece in answer), answer) for answer in set(answers_of(decision))]

    assert sorted(found) == sorted(pieces)


def test_every_state_and_finding_without_payments_is_listed():
    assert STATES.keys() == {state.value for state, rules in RULES.items() if rules.write_refusal}
    assert FINDINGS.keys() == {name for name, condition in CONDITIONS.items() if condition.effect == STOPPED}


def test_every_listed_reason_has_a_row_that_says_whether_it_ends_and_what_to_do():
    page = (ROOT / "docs/runbook.md").read_text()
    _, _, *lines = page[page.index("\n|") + 1 :].partition("\n\n")[0].splitlines()
    rows = [line.strip("| ").rpartition("</a>")[2].split(" | ") for line in lines]
    named = {row for reasons in (*DECISIONS.values(), STATES, FINDINGS) for row in reasons.values()}

    beginnings = named - DECISIONS.keys() - {ONE_REQUEST}
    assert [text for text in beginnings if not any(row[0].startswith(text) for row in rows)] == []
    assert all(ends.startswith(("Yes", "No", "Once")) and way_out for _, _, ends, way_out in rows)
