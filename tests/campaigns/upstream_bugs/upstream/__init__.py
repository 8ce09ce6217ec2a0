"""Reproductions of upstream bugs: each function named after a defect breaks PySyncObj 0.3.17, and asserts the harm.

They run in child processes (`__main__`) that never import raftpay, because importing it replaces names inside
PySyncObj.
"""

DONE = "the harm was done"
