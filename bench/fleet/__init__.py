"""Hundreds of impatient clients against five nodes. __main__.py describes a run."""
