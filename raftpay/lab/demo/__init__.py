"""The failover demo behind `raftpay demo`: pay a file, kill the leader on the way, prove the books from the file alone.

`drill` runs it, `books` does the proof, `result` is what remains; drills/picture draws it. Only `drill`, `failover`,
`folder` and the reading half of `books` have side effects; the rest are pure functions.
"""
