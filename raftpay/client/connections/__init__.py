"""The client's network I/O. Begin with attempts.py, which sends a request until it has an answer."""
