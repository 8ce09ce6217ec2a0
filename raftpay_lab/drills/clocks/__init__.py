"""Holds a `sitecustomize` module that lets the fault drill shift the wall clock of a node's process."""
