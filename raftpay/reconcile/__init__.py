"""Compares a ledger with the one before a loss, and brings back what is missing."""
