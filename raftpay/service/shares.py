"""Shares a limit among callers by their names, so that a caller gains nothing by opening more connections."""


class FairShare:
    """A caller alone may use the whole limit. Others can then still take an equal share, up to twice the limit."""

    def __init__(self) -> None:
        self.total = 0
        self._used: dict[str, int] = {}

    def add(self, name: str, amount: int) -> None:
        """amount: negative to give it back."""
        self.total += amount
        if used := self._used.pop(name, 0) + amount:
            self._used[name] = used

    def has_room(self, name: str, amount: int, limit: int) -> bool:
        if self.total + amount <= limit:
            return True
        callers = len(self._used) + (name not in self._used)
        return self.total + amount <= 2 * limit and (self._used.get(name, 0) + amount) * callers <= limit
