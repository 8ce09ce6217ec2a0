"""A deterministic simulator that runs clusters of real nodes in one thread, on simulated clocks, networks and disks.

One seed determines a whole run. `raftpay sim` calls `simulation` to run one seed, and `seed_search` to run many.
`faults` injects the faults, `workload` plays the clients, and `invariants` and `linearizability` hold the main checks.
docs/internals/testing.md describes what is checked and what is left out.
"""
