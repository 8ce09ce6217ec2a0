"""The ledger's state in memory: accounts, rows, holds and settings."""
