from collections.abc import Callable

SOURCE_CRC: int

class File:
    descriptor: int
    def __init__(
        self, pages: object, header: object, columns: list[tuple[int, ...]], sections: list[tuple[int, int]]
    ) -> None: ...

class Pager:
    def __init__(
        self,
        lookup: Callable[[int], object],
        segment_of_row: Callable[[int], int],
        types: tuple[type, type, type],
        forms: tuple[list[bytes | int], list[bytes | int]],
    ) -> None: ...
