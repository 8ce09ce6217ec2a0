"""Implements `raftpay demo`: it sends payments, kills the leader midway, and checks that none was lost or doubled.

`runner` runs the steps, `failover` kills and restarts the leader, `proof` compares the ledger with the payment file,
and `result` computes the figures.
"""
