"""Tools that test and measure raftpay: the simulator, the drills, the demo, its sample files and the benchmark.

Only the command line imports this package. A running node never does.
"""
