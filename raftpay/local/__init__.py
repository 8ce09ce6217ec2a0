"""A cluster of node processes on this machine, for trials, tests and drills.

`cluster` owns the processes. `supervisor` runs one for `raftpay up` and takes orders by `control`. A node imports
`parent`, so this file imports nothing.
"""
