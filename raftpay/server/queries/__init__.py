"""The path of a query: when a node may answer it, and the functions that do."""
