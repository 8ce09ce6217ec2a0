"""Counts the bytes of history that a node has fetched, and estimates how many are left."""


class FetchMeter:
    """Counts a segment while it arrives, so that a node on a thin link does not seem to stand still."""

    def __init__(self) -> None:
        self._stored_bytes = 0
        # How much has arrived of each segment that is under way.
        self._arrived_bytes: dict[int, int] = {}
        # The average size is estimated from the segments begun so far, because reading all headers takes too long.
        self._begun_count = 0
        self._begun_bytes = 0

    def begin(self, number: int, size_bytes: int) -> None:
        self._arrived_bytes[number] = 0
        self._begun_count += 1
        self._begun_bytes += size_bytes

    def add(self, number: int, size_bytes: int) -> None:
        self._arrived_bytes[number] += size_bytes

    def end(self, number: int, stored_bytes: int) -> None:
        del self._arrived_bytes[number]
        self._stored_bytes += stored_bytes

    @property
    def fetched_bytes(self) -> int:
        return self._stored_bytes + sum(self._arrived_bytes.values())

    def left_bytes(self, missing_segments: int) -> int:
        missing_bytes = missing_segments * self._begun_bytes // max(1, self._begun_count)
        return max(0, missing_bytes - sum(self._arrived_bytes.values()))
