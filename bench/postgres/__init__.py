"""`make bench-postgres`: the same requests against raftpay and PostgreSQL. __main__.py describes a run."""
