"""Measures a cluster as its clients see it: `raftpay bench`, and the developers' benchmarks in bench/.

`shapes` makes realistic batches, `loads` sends, `record` notes what became of each call, `books` keeps all that apart
from real money, `bench` puts them together with what the nodes used, and `compare` says whether two results differ.
Needs nothing of the server.
"""
