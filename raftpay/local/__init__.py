"""Runs a cluster of node processes on this machine, for trials, tests and drills.

cluster.py owns the processes. supervisor.py runs a cluster for `raftpay up`, and takes requests through control.py.
sickness.py describes how a node can be slowed or cut off, and timeline.py reads what happened from the logs. This file
imports nothing, so that a node can import parent.py and fault_injection.py without loading the rest.
"""
