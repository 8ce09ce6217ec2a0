"""The former place of `raftpay.drills`."""
