"""Answers from the tables and from sealed history."""
