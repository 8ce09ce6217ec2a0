"""Measures an old and large ledger on the disks of a cloud. See `python -m bench.history --help`."""
