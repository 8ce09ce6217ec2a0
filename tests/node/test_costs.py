"""Each operation's most expensive request ends as it should, within a node's memory. bench/costs.py has the times."""

import pytest

from bench.costly_requests import CASES, costly_cluster, sender, take_peak_mb
from raftpay.operations import OPERATIONS, Write

# On a busy machine, too, nothing times out and the leader stays.
PATIENT = "[raft]\nelection_timeout_min_s = 4.0\nelection_timeout_max_s = 5.0\n[limits]\nrequest_timeout_s = 120\n"


def test_every_operation_has_a_case():
    assert {case.operation for case in CASES} == OPERATIONS.keys()


@pytest.mark.long
def test_no_request_takes_more_than_its_share_of_memory(tmp_path):
    with costly_cluster(tmp_path, PATIENT) as (cluster, shop):
        leader = cluster.wait_leader()
        pid, place = cluster.pid(leader), (cluster.address(leader), cluster.config.certificate)
        with sender(*place, "") as as_operator, sender(*place, shop) as as_shop:
            for case in CASES:
                take_peak_mb(pid)
                before = take_peak_mb(pid)

                error = (as_shop if case.is_limited else as_operator)(case.operation, case.params()).error

                assert (error.code if error else "") == case.refusal, (case.name, error)
                if isinstance(OPERATIONS[case.operation], Write):
                    assert take_peak_mb(pid) < 1024, case.name
                else:
                    assert take_peak_mb(pid) - before < (400 if "changes" in case.operation else 60), case.name
        assert not cluster.died()
