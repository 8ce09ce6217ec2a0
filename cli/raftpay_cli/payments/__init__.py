"""The commands that `raftpay --help` lists under "Payments"."""
