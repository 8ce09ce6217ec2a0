"""A new field of a message takes no place that an earlier release uses."""

import msgspec

from raftpay.raft.messages import Heartbeat, decode, encode


def test_a_heartbeat_keeps_the_flag_with_which_that_of_0_5_0_ends():
    fields = msgspec.msgpack.decode(encode(Heartbeat(1, 1, 0, 0)))

    assert fields[8] is False
    assert decode(msgspec.msgpack.encode([*fields[:8], True])).outline is None
