"""What controllers and admins do in some runs, while payers pay: access given and taken back, accounts frozen.

The names and accounts are not those of payers, so that these can go on. That the access list is the same on all nodes,
and as new as any answer given before, is checked in history.py and by the digests.
"""

import random
from typing import Final

from raftpay.ledger import OperatorAction
from raftpay.operations import NarrowAccess, Operations, Role
from raftpay.sim.clients import ClientAction

# Of the runs; and in those, of what payers would do.
ADMIN_SHARE: Final = 0.2
_ADMIN_OPERATION_SHARE: Final = 0.1
_NAMES: Final = 20


class AdminGenerator:
    """Those of one run, drawn by themselves, so that other draws stay what they were."""

    def __init__(self, seed: int, *, has_spare: bool = False) -> None:
        self._has_spare = has_spare
        self._rng = random.Random(f"who acts {seed}")
        self._are_done = self._rng.random() < ADMIN_SHARE

    def draw(self) -> ClientAction | None:
        """One, or None if it is not time for it."""
        rng = self._rng
        if not self._are_done or rng.random() >= _ADMIN_OPERATION_SHARE:
            return None
        if self._has_spare and rng.random() < 0.3:
            seconds = rng.choice([0.0, 1.0, 3600.0])
            return lambda client: client.pause_automation(seconds)
        choice, name = rng.random(), f"p{rng.randrange(_NAMES)}"
        if choice < 0.3:
            new = NarrowAccess(name, rng.choice([*Role]), rng.randbytes(32))
            return lambda client: client._ask(Operations.add_access, new)
        if choice < 0.5:
            return lambda client: client.remove_access(name)
        if choice < 0.7:
            action, account = rng.choice([OperatorAction.FREEZE, OperatorAction.UNFREEZE]), f"x{rng.randrange(300)}"
            return lambda client: client.operate(action, account)
        return lambda client: client.list_access()
