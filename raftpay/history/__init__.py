"""The ledger's sealed history: old transfers in immutable files, searchable by id, by account and by time.

This package takes rows from the ledger once they are final (columns.py) and *seals* them: it writes them to Parquet
*segments* that are chained by their hashes (archive.py, chain.py). From the segments each node *derives* files that
make reads fast, and that it can always rebuild: a lookup file for each segment, and two indexes (index/). queries.py
answers the ledger's queries from these files, and verification.py checks them. Nothing here decides anything about a
transfer.
"""
