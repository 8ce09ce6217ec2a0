"""Commands for backup, restore, failover and reconciliation. `raftpay --help` lists them under "Recovery"."""
