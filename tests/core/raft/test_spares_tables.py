"""What a leader says of its spares, by how long each member has been silent. All timers have their real values."""

import pytest
from msgspec.structs import replace

from raftpay.core.raft.configurations import Replaced
from tests.core.raft.group_steps import cluster

AFTER_S = 300
END_S = 400


def leader_with_spare(clock, **options):
    return cluster(clock, after_s=AFTER_S, **options).members["n1"].engine


def watch(leader, silent_s, *, lagging_until_s=0):
    """Let the policy look once a second, and return its last decision. At the end, these nodes are silent so long."""
    followers = leader.replication.followers
    leader.spares.begin_term()
    for now_s in range(END_S + 1):
        for name, progress in followers.items():
            progress.heard_s = min(now_s, END_S - silent_s.get(name, 0))
        followers["n4"].match_index = 0 if now_s < lagging_until_s else leader.commit_index
        decision = leader.spares.plan_replacement(followers, leader.commit_index, now_s)
    return decision


@pytest.mark.parametrize(
    ("silent_s", "lagging_until_s", "outlook"),
    [
        ({"n3": 4}, 0, ""),
        ({"n3": 5}, 0, "The spare n4 replaces n3 in 295 s"),
        ({"n3": 299}, 0, "The spare n4 replaces n3 in 1 s"),
        ({"n3": 300}, 0, None),
        ({"n3": 300}, END_S - 60, None),
        ({"n3": 300}, END_S - 59, "No spare can replace n3: n4 has not kept up with the log for the last 60 s"),
        ({"n3": 300, "n4": 5}, 0, "No spare can replace n3: n4 has not kept up with the log for the last 60 s"),
        ({"n3": 300, "n4": 4}, 0, "The spare n4 replaces n3 as soon as it and all other voters answer"),
        ({"n3": 300, "n2": 4}, 0, "The spare n4 replaces n3 as soon as it and all other voters answer"),
        ({"n3": 300, "n2": 5}, 0, "No spare replaces n3 until n2 is back as a voter"),
    ],
)
def test_when_a_silent_voter_is_replaced(clock, silent_s, lagging_until_s, outlook):
    leader = leader_with_spare(clock)
    decision = watch(leader, silent_s, lagging_until_s=lagging_until_s)

    assert leader.spares.outlook == (outlook or "")
    assert (decision is not None) == (outlook is None)


def test_a_replacement_is_dated_by_the_clusters_time_although_the_leaders_clock_is_wrong(clock):
    leader = leader_with_spare(clock)
    clocks = leader.cross_checks.clocks
    agreed_ns = clocks.wall_ns() + 365 * 86_400 * 10**9
    clocks.adopt_time(agreed_ns)

    decision = watch(leader, {"n3": AFTER_S})

    assert agreed_ns <= decision["n3"].replaced.time_ns <= clocks.agreed_ns


@pytest.mark.parametrize(
    ("event", "outlook"),
    [
        (lambda lab: lab.kill("n2"), "The spare n4 replaces n3 as soon as it and all other voters answer"),
        (lambda lab: lab.wipe("n2"), "No spare replaces n3 until n2 is back as a voter"),
        (lambda lab: lab.members["n1"].engine.membership.members.pop("n4"), ""),
    ],
    ids=["a voter has just hung up", "a voter has a new disk", "there is no spare"],
)
def test_recent_answers_are_not_enough(clock, event, outlook):
    lab = cluster(clock, after_s=AFTER_S)
    leader = lab.members["n1"].engine
    event(lab)

    assert watch(leader, {"n3": 300}) is None
    assert leader.spares.outlook == outlook


@pytest.mark.parametrize(
    ("fields", "silent_s", "trouble", "problem"),
    [
        ({}, 34, "", ""),
        ({}, 35, "", "n4 does not answer"),
        ({}, 0, "lags", "n4 lags behind the log"),
        ({}, 0, "has no target", "n4 has not seen the backup target"),
        ({"replaces": "n3"}, 35, "", ""),
        ({"command_version": 0}, 35, "", "n4 does not answer"),
        ({"command_version": 4}, 34, "", ""),
        ({"command_version": 4}, 35, "", "n4 does not answer. It holds the cluster at command version 4"),
        ({"replaced": Replaced("n3", 1, "")}, 5, "", "n4 was replaced by n3, and does not answer"),
        ({"replaced": Replaced("n3", 1, "")}, 0, "lags", "n4 lags behind the log"),
        ({"replaced": Replaced("n3", 1, "")}, 0, "lags and hung up", "n4 was replaced by n3, and does not answer"),
    ],
)
def test_when_an_unusable_spare_is_reported(clock, fields, silent_s, trouble, problem):
    lab = cluster(clock, after_s=AFTER_S)
    leader = lab.members["n1"].engine
    members = leader.membership.members
    members["n2"] = replace(members["n2"], command_version=6)
    members["n4"] = replace(members["n4"], **fields)
    lab.host.peers_have_seen_target = trouble != "has no target"
    if "hung up" in trouble:
        lab.kill("n4")

    watch(leader, {"n4": silent_s}, lagging_until_s=END_S + 1 if "lags" in trouble else 0)

    assert leader.spares.problem == problem
