"""Measures a cluster's speed as its clients see it, for `raftpay bench` and the developers' benchmarks in bench/.

`runner` runs a benchmark. `loads`, `shapes` and `wallet` generate the requests, on the test accounts of `accounts`.
`results` records the measurements, `result_file` stores them, `remarks` says what to beware of in them, and
`comparison` tells whether two results really differ. The package works in a client-only install.
"""
