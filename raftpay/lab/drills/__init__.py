"""Drills: disasters on purpose, and a report of what they cost; also the demo and the bench.

`load` generates load and `judge` checks the ledger, for all of them. `payers` notes what clients were told, `report`
has the figures, `page` shows them to a person. Each drill is a module of its own and fills in a `Course`.
"""
