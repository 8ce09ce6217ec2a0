"""Ledgers store the ids that `pay` derives. A release that derived others would pay a file again."""

from raftpay.payment_files.ids import next_id


def test_refused_lines_are_retried_under_the_ids_that_0_4_0_gives_them():
    assert next_id("h:1:17") == "again:fc27204c38b4902bb921fb1c6c4390a3"
    assert next_id("h:1:18") == "again:a7eb963b88fc91f02fe89d1b5b73628d"
