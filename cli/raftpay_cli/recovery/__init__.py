"""The commands that `raftpay --help` lists under "Recovery"."""
