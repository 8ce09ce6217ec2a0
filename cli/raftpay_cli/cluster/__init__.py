"""Commands that set up, run and administer a cluster. `raftpay --help` lists them under "Cluster"."""
