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
        makers: tuple[type, type, type, type, Callable[[int], bytes], Callable[[int], bytes]],
        forms: list[list[bytes | int]],
    ) -> None: ...
