"""A deterministic simulator that runs clusters of real nodes in one thread, on simulated clocks, networks and disks.

One seed determines a whole run. `raftpay sim` calls `simulation` to run one seed, and `seed_search` to run many.
`world` simulates the machines, `faults` breaks them, `scenarios` plays the clients and operators, and `checks` has the
properties that must hold. A property that is broken is a *violation*, and ends the run.
docs/internals/testing.md has an overview, and lists what is left out.
"""
