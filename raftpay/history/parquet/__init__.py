"""Writes and reads the Parquet files of sealed history."""
