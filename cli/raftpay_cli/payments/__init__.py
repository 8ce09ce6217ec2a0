"""Commands that move money and query the ledger. `raftpay --help` lists them under "Payments"."""
