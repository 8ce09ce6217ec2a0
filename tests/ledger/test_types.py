"""An overdraft limit of 0 that has no effect is never silent."""

import copy
import warnings

import msgspec
import pytest

from raftpay import Account, AccountFlag


@pytest.mark.parametrize(("args", "fields"), [((), {"overdraft_limit": 0}), ((0, AccountFlag.LINKED, "", 0), {})])
def test_a_limit_of_zero_without_its_flag_warns_at_the_call_and_changes_nothing(args, fields):
    with pytest.warns(UserWarning, match="overdrawn without limit") as warned:
        account = Account("wallet", "EUR", *args, **fields)

    assert warned[0].filename == __file__
    assert account == Account("wallet", "EUR", *args[:3])


def test_the_default_a_real_limit_and_a_copy_do_not_warn():
    with warnings.catch_warnings(action="error"):
        Account("wallet", "EUR", flags=AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS, overdraft_limit=0)
        bank = Account("bank", "EUR")
        assert copy.deepcopy(bank) == msgspec.msgpack.decode(msgspec.msgpack.encode(bank), type=Account)
