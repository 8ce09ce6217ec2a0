"""Commands that inject faults, benchmark and simulate a cluster. `raftpay --help` lists them under "Testing"."""
