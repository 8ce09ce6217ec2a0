"""When `raftpay open` may close the old cluster, how long it then waits, and when it says that nothing was lost."""

import pytest

from raftpay.backup.stores.bucket import END_MARKER
from raftpay.errors import NotCommitted, OutcomeUnknown, Rejected
from raftpay.failover.takeover import Takeover
from raftpay.storage.marker_files import save_origin_nodes, save_synchronous_origin
from tests.lone_node import OLD, OWN, RIVAL, URL, not_found, unavailable
from tests.tables import expecting, nothing, table

UP, DOWN, SILENT = True, False, None
FOURTH = 0xD


@pytest.fixture
def takeover(node):
    node.restore(lineage=OWN)
    return Takeover(node.target)


@pytest.fixture
def claim(node, takeover):
    return lambda replaces=OLD: node.result_of(takeover.claim_ledger(replaces))


@table(
    "hosts, replaces, refusal",
    {
        "all refuse connections": ({"a:1": DOWN, "b:1": DOWN, "c:1": DOWN}, None, None),
        "one is running": ({"a:1": DOWN, "b:1": DOWN, "c:1": UP}, None, Rejected("it is running: c at c:1")),
        "half are silent": ({"a:1": DOWN, "b:1": SILENT}, None, None),
        "most are silent": ({"a:1": DOWN, "b:1": SILENT, "c:1": SILENT}, None, Rejected("no answer from b")),
        "the new nodes have their addresses": ({"new1:1": UP, "new2:1": UP}, None, None),
        "no address is known": ({}, None, Rejected("addresses are not known")),
        "the operator names the cluster": ({"a:1": SILENT}, OLD, None),
        "the operator names another": ({"a:1": DOWN}, RIVAL, Rejected("id a, not c")),
    },
)
def test_the_old_hosts_or_the_operator_must_confirm_that_the_cluster_is_gone(node, claim, hosts, replaces, refusal):
    node.hosts.update(hosts)
    node.put_state(OLD, age_s=60, peers={address[:-2]: address for address in hosts})

    with expecting(refusal):
        claim(replaces)

    assert node.record(OLD).successor() == (0 if refusal else OWN)


def test_in_a_new_target_the_hosts_that_the_restore_has_noted_are_asked(node, claim):
    save_origin_nodes(node.disk, {"a": "a:1"})
    node.hosts["a:1"] = UP
    with pytest.raises(Rejected, match="it is running"):
        claim(None)

    save_origin_nodes(node.disk, {})
    assert claim(None) is False


@pytest.mark.parametrize(
    ("state_age_s", "log_age_s", "is_silent"), [(31, 31, True), (29, 900, False), (900, 29, False)]
)
def test_even_a_named_cluster_must_have_backed_up_nothing_for_half_a_minute(
    node, claim, state_age_s, log_age_s, is_silent
):
    node.put_state(OLD, age_s=state_age_s)
    node.put_log(OLD, 1, 12, age_s=log_age_s)

    with expecting(None if is_silent else NotCommitted("backed up 29 s ago")):
        claim()

    assert node.record(OLD).successor() == (OWN if is_silent else 0)


def test_if_the_old_clock_is_ahead_the_silence_counts_from_when_the_last_backup_was_first_seen(node, claim):
    for last in (11, 12):
        node.put_log(OLD, last, last, age_s=-3600)
        for wait_s in (29, 2):
            with pytest.raises(NotCommitted, match="run this again"):
                claim()
            node.run_s(wait_s)

    assert claim() is False


@table(
    "successors, replaces, refusal, bypassed_id",
    {
        "a rival came first": ({OLD: RIVAL}, None, Rejected("open --replace c"), 0),
        "the origin is named in place of the rival": ({OLD: RIVAL}, OLD, Rejected("id c, not a"), 0),
        "the rival is given up": ({OLD: RIVAL}, RIVAL, None, RIVAL),
        "the last of two rivals is given up": ({OLD: RIVAL, RIVAL: FOURTH}, FOURTH, None, FOURTH),
        "an earlier leader has claimed it": ({OLD: OWN}, None, None, 0),
        "an earlier leader has given up the rival": ({OLD: RIVAL, RIVAL: OWN}, None, None, RIVAL),
        "this cluster was replaced in turn": ({OLD: OWN, OWN: RIVAL}, RIVAL, Rejected("Stop these nodes"), 0),
    },
)
def test_only_the_last_successor_opens(node, takeover, claim, successors, replaces, refusal, bypassed_id):
    for earlier, later in successors.items():
        node.record(earlier).claim(later)

    with expecting(refusal):
        claim(replaces)

    assert takeover.bypassed_id == bypassed_id
    assert node.record(OWN).successor() == successors.get(OWN, 0)
    assert node.record(RIVAL).successor() == successors.get(RIVAL, OWN if bypassed_id else 0)


def test_a_rival_that_is_a_moment_faster_wins(node, claim):
    node.before["put end-pay-1-a/heir"] = lambda: node.record(OLD).claim(RIVAL)

    with pytest.raises(Rejected, match="id c, has taken over"):
        claim()


def test_a_successor_of_this_cluster_counts_even_if_only_a_listing_shows_it(node, claim):
    node.record(OLD).claim(OWN)
    node.record(OWN).claim(RIVAL)
    node.before["get end-pay-1-b/heir"] = not_found

    with pytest.raises(OutcomeUnknown, match="contradictory"):
        claim()


@table(
    "recorded, in_states",
    {
        "the origin has the longest": ([(OLD, 100), (RIVAL, 10)], []),
        "the rival has the longest": ([(OLD, 10), (RIVAL, 100)], []),
        "the setting has changed": ([(RIVAL, 0), (RIVAL, 100), (RIVAL, 20)], [(RIVAL, 20)]),
        "the target has lost the record": ([(RIVAL, 10)], [(RIVAL, 100), (RIVAL, 10)]),
        "this cluster's own does not count": ([(OLD, 100), (OWN, 900)], []),
    },
)
def test_the_longest_lease_of_any_predecessor_is_waited_out_with_room_for_clock_drift(node, claim, recorded, in_states):
    node.record(OLD).claim(RIVAL)
    for bootstrap_id, lease_s in recorded:
        node.record(bootstrap_id).watch(lease_s)
    for bootstrap_id, lease_s in in_states:
        node.put_state(bootstrap_id, age_s=60, lease_s=lease_s)
    node.run_s(500)

    for wait_s in (104, 1):
        with pytest.raises(OutcomeUnknown, match="may take payments for another"):
            claim(RIVAL)
        node.run_s(wait_s)

    assert claim(RIVAL) is False


def test_a_lease_that_is_recorded_just_before_the_claim_counts(node, claim):
    node.before["put end-pay-1-a/heir"] = lambda: node.record(OLD).watch(100)

    with pytest.raises(OutcomeUnknown, match="another 105 s"):
        claim()


def test_a_claim_marks_the_folders_whose_listings_it_relies_on(node, claim):
    claim()

    for folder in ("states", "end-pay-1-a", "end-pay-1-b", "log-pay-1-a.2", "log-pay-1-a.tail"):
        assert f"{folder}/{END_MARKER}" in node.objects


@pytest.mark.parametrize(
    ("failing", "error"),
    [("get end-", NotCommitted("two ledgers")), ("put end-", OutcomeUnknown("may have been told"))],
)
def test_without_the_target_nothing_opens_and_the_error_says_whether_a_claim_may_exist(node, claim, failing, error):
    node.before[failing] = unavailable

    with expecting(error):
        claim()


@table(
    "marker, change, outcome",
    {
        "restored to its end": ((2, URL), nothing, True),
        "a marker of another term": ((1, URL), nothing, False),
        "a copy of the target": ((2, "s3://original"), nothing, False),
        "a later block": ((2, URL), lambda node: node.put_log(OLD, 11, 11, age_s=60), False),
        "a later block in the tail": ((2, URL), lambda node: node.put_log(OLD, 11, 11, is_tail=True), False),
        "a later state": ((2, URL), lambda node: node.put_state(OLD, age_s=60, index=11), False),
        "recovered from disks": ((2, URL), lambda node: node.disk.remove("synchronous-origin"), False),
        "a rival came between": ((2, URL), lambda node: node.record(OLD).claim(RIVAL), False),
        "the tail cannot be listed": (
            (2, URL),
            lambda node: node.before.update({"pages log-pay-1-a.tail": unavailable}),
            OutcomeUnknown("was told to close"),
        ),
    },
)
def test_nothing_is_lost_only_with_the_whole_of_a_synchronous_backup(node, claim, marker, change, outcome):
    node.begin_synchronous_backup()
    save_synchronous_origin(node.disk)
    node.record(OLD).mark_synchronous(*marker)
    node.put_log(OLD, 1, 10, age_s=60)
    change(node)

    with expecting(outcome):
        assert claim(node.record(OLD).successor() or OLD) is outcome
