"""Sealed history: applied transfers in immutable files, found by id, by account and by time.

The only package that knows DuckDB and numpy. It takes rows from the ledger once they are final (columns.py) and seals
them into Parquet segments chained by their hashes (archive.py, chain.py). Derived from the segments are a lookup file
for each, for quick reads (index/lookup_format.py), and an index (index/key_index.py). Nothing here decides anything about a transfer.
"""
