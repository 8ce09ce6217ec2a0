"""Backups of a cluster's books, and new clusters that begin with them."""
