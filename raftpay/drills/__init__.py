"""Drills: disasters on purpose, and a report of what they cost.

`payers` is the load, and notes what clients were told; `judge` compares that with the books of each node. `report` has
the figures, `page` shows them to a person. Each drill is a module of its own and returns a `Report`.
"""
