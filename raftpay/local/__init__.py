"""A cluster of node processes on this machine, for trials, tests and drills.

`cluster` owns the processes. `supervisor` runs one for `raftpay up` and takes orders by `control`. `sickness` says how
a node can be slowed. A node imports `parent` and `slowing`, so this file imports nothing.
"""
