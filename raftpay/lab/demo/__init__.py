"""Implements `raftpay demo`, which pays a file, kills the leader midway, and proves that no payment was lost or
doubled.

`runner` runs the steps, `failover` kills and restarts the leader, `proof` compares the ledger with the payment file,
and `result` computes the figures.
"""
