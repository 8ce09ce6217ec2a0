"""Implements `raftpay drill`, which causes disasters on purpose and reports the downtime and the data loss.

Each drill records what it observes in a `DrillLog`. `load` generates the payments, and `verification` checks them
against the ledger. `runner` runs a drill, `report` computes its figures, and `report_page` shows them as HTML. The test
load and the buttons of the dashboard are here too.
"""
