"""Watches a running node: its files, its host, its samples and its metrics."""
