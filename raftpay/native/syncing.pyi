"""Type stubs for syncing.pyx, whose docstrings say what each name does."""

SOURCE_CRC: int

def serve_syncs(orders: int, outcomes: int) -> None: ...
