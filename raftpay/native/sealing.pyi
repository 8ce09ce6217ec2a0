"""Type stubs for sealing.pyx, whose docstrings say what each name does."""

from array import array

def gather(descriptor: int, offsets: array[int], size: int, may_wait: bool) -> bytes | None: ...

class CacheMap:
    def __init__(self, descriptor: int, size_bytes: int) -> None: ...
