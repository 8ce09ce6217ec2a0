"""What an HTTP client is advised to do after an error."""

from raftpay.errors import OutcomeUnknown
from raftpay.gateway.problems import problem_of


def test_an_unknown_outcome_is_to_be_repeated_under_the_same_id():
    told = problem_of(OutcomeUnknown("no answer", "Send it again")).problem

    assert (told.status, told.code, told.happened, told.retry) == (504, "outcome_unknown", "unknown", "same_id")
