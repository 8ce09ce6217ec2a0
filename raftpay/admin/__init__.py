"""Implements the operator's commands: certificates, files for new clusters and hosts, bootstrap, checks and repairs.

The command line calls this package. Most modules query individual nodes through probe.py and discovery.py.
"""
