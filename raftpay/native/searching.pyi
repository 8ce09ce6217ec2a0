"""Type stubs for searching.pyx, whose docstrings say what each name does."""

from array import array

SOURCE_CRC: int

def search_entries(
    first: int, names: bytes, texts: bytes, name_ends: array[int], text_ends: array[int]
) -> array[int]: ...
def sorted_entries(entries: array[int]) -> array[int]: ...
