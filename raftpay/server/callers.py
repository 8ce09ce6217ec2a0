"""Who calls, and what they may do. Each row of the table of operations names the role that it requires.

A connection knows its caller by a certificate or a token. What the caller may do is looked up for each request in the
access list, which is part of the replicated state, so access that is taken back ends at once on every node.
"""

import hashlib
from collections.abc import Mapping
from dataclasses import dataclass
from functools import lru_cache
from hmac import compare_digest
from typing import Any, Final

from raftpay.ledger import LOCAL_CALLER, Access
from raftpay.protocol import OPERATIONS, Operation, Operations, Role

# The other roles whose operations a role includes. Only payers move money.
_INCLUDED_ROLES: Final[dict[Role, set[Role]]] = {
    Role.MONITOR: set(),
    Role.READER: {Role.MONITOR},
    Role.PAYER: {Role.MONITOR, Role.READER},
    Role.CONTROLLER: {Role.MONITOR, Role.READER},
    Role.ADMIN: {Role.MONITOR},
}


ACCESS_REVOKED: Final = "has no access any more: an admin has revoked it"


@dataclass(frozen=True, slots=True)
class Caller:
    """name: for messages and the record of acts. operations: those that it may call.

    accounts: the prefix of the accounts that it is limited to (account_scope.py); "" for all.
    """

    name: str
    operations: frozenset[Operation[Any, Any]]  # Any: each has types of its own
    accounts: str = ""

    @property
    def recorded_name(self) -> str:
        """As the rows of the ledger have it."""
        return LOCAL_CALLER if self is LOCAL else self.name


def operations_of(role: Role | None) -> frozenset[Operation[Any, Any]]:
    """role: None for everything."""
    roles = set(Role) if role is None else {role} | _INCLUDED_ROLES[role]
    return frozenset(operation for operation in OPERATIONS.values() if operation.role in roles)


LOCAL: Final = Caller("a program on this machine", operations_of(None))
# It has the books on its own disk anyway.
NODE: Final = Caller("a node", operations_of(Role.READER))
UNAUTHENTICATED: Final = Caller("a program without certificate or token", frozenset({Operations.log_in}))


def known_client(name: str, role: str) -> Caller:
    """A client as described by its certificate or the access list.

    role: "" for everything. With a role that this release does not know it may only monitor.
    """
    if not role:
        return Caller(name, operations_of(None))
    return Caller(name, operations_of(next((known for known in Role if known.value == role), Role.MONITOR)))


def with_current_rights(caller: Caller, access: Mapping[str, Access]) -> Caller:
    """The same caller with what it may do now. The access list can only narrow a certificate of the same name."""
    entry = access.get(caller.name)
    if entry is None:
        return caller
    listed = _caller_of_entry(entry)
    if caller is listed or listed.operations <= caller.operations:
        return listed
    return Caller(entry.name, listed.operations & caller.operations, entry.accounts)


@lru_cache(maxsize=4096)
def _caller_of_entry(entry: Access) -> Caller:
    operations = known_client(entry.name, entry.plain_role).operations if entry.role else frozenset()
    return Caller(entry.name, operations, entry.accounts)


def may_force(caller: Caller, access: Mapping[str, Access]) -> bool:
    """A certificate of all roles may, because it can lift any limit and freeze anyway. Others only by a grant."""
    entry = access.get(caller.name)
    return caller.operations == LOCAL.operations if entry is None else "force" in entry.extra


def may_backdate(caller: Caller, access: Mapping[str, Access]) -> bool:
    """Whether it may send value dates and imports. Every payer may, unless its grant withholds that."""
    entry = access.get(caller.name)
    return entry is None or "backdate" not in entry.withheld


def may_relay(caller: Caller, access: Mapping[str, Access]) -> bool:
    """Whether it may store a relay's positions. That writes to the log and raises alerts, which no reader may."""
    entry = access.get(caller.name)
    return caller.operations == LOCAL.operations if entry is None else "relay" in entry.extra


def caller_for_token(token: str, access: Mapping[str, Access]) -> Caller | None:
    """Whose token it is; None if it is nobody's, or was taken back."""
    entry = access.get(token.partition(".")[0])
    if entry is None or not compare_digest(entry.token, token_hash(token)):
        return None
    return _caller_of_entry(entry)


def token_hash(token: str) -> bytes:
    """What the access list has of a token. A token is random, so a plain hash gives nothing away."""
    return hashlib.sha256(token.encode()).digest()
