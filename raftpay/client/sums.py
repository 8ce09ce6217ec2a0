"""Adds up the parts in which nodes give a sum (ledger/query/sums.py). It does no I/O, so both clients use it."""

import re
from operator import add
from typing import Final

from msgspec.structs import replace

from raftpay.client.arguments import invalid
from raftpay.ledger.reports import BalanceSheet, BalancesQuery, GroupTotals, SumPart
from raftpay.operations import BalancesRequest

# A position, and the last group of the page before in hex.
_CURSOR: Final = re.compile(r"([0-9a-f-]+)\.((?:[2-7][0-9a-f])+)")


class BalanceAggregator:
    """request: for the next part. It holds no more groups than a page and a part have. Raises Rejected."""

    def __init__(self, query: BalancesQuery) -> None:
        if not isinstance(query, BalancesQuery):
            raise invalid("query", f"found {type(query).__name__}, expected a BalancesQuery")
        self.request = BalancesRequest(query)
        if query.cursor:
            if (found := _CURSOR.fullmatch(str(query.cursor))) is None:
                raise invalid("query.cursor", "expected one from an earlier page of the same query")
            self.request = BalancesRequest(
                replace(query, position=found[1], cursor=""), bytes.fromhex(found[2]).decode()
            )
        self._lines: dict[tuple[str, str], list[int]] = {}

    def take(self, part: SumPart) -> BalanceSheet | None:
        """The answer, if that was the last part."""
        query, until = replace(self.request.query, position=part.position), self.request.until
        for line in part.lines:
            self._lines[line[:2]] = list(map(add, line[2:], self._lines.get(line[:2], (0,) * 5)))
        if query.limit and len(names := sorted({name for name, _ in self._lines})) > query.limit:
            until = names[query.limit - 1]
            self._lines = {key: line for key, line in self._lines.items() if key[0] <= until}
        self.request = replace(self.request, query=query, until=until, progress=part.progress)
        if part.progress is not None:
            return None
        items = [GroupTotals(*key, *self._lines[key]) for key in sorted(self._lines)]
        return BalanceSheet(items, until and f"{part.position}.{until.encode().hex()}", part.position, part.time)
