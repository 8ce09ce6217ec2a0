"""The tables as bytes and as a digest, and the window of rows that stay in memory."""
