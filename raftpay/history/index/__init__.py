"""The files that a node derives from its segments, to find single rows."""
