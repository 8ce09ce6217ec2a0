"""The table by which a start and a repair tell a torn tail from corruption."""

import pytest

from raftpay.core.storage.journal_damage import Damage, is_torn_tail

LEFT_BY_A_POWER_FAILURE = {
    Damage.NOTHING,
    Damage.PARTLY_WRITTEN_RECORD,
    Damage.FILE_ENDS_EARLY,
    Damage.UNWRITTEN_FILE,
    Damage.LAST_FILE_MISSING,
}


@pytest.mark.parametrize("damage", Damage)
def test_only_an_entry_that_was_not_synced_can_be_torn_and_only_by_a_power_failure(damage):
    assert not is_torn_tail(damage, index=8, synced_index=8)
    assert is_torn_tail(damage, index=8, synced_index=7) == (damage in LEFT_BY_A_POWER_FAILURE)
