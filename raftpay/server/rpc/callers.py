"""Identifies callers and decides which operations they may call. Each operation in model/protocol requires a role.

A connection identifies its caller by a certificate or a token. The caller's rights are looked up for each request in
the access list, which is part of the replicated state. So revoking access takes effect at once on every node.
"""

import hashlib
from collections.abc import Mapping
from dataclasses import dataclass
from functools import lru_cache
from hmac import compare_digest
from typing import Any, Final

from raftpay.model import LOCAL_CALLER, Access
from raftpay.model.protocol import OPERATIONS, Operation, Operations, Role

# Each role also gets the operations of the roles listed for it here. Only payers can move money.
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
    """The sender of a request, with the operations that it may call."""

    # The name appears in error messages and audit events.
    name: str
    operations: frozenset[Operation[Any, Any]]  # The types are Any because each operation has its own.
    # The caller is limited to accounts whose ids start with this prefix (account_scope.py). "" means all accounts.
    accounts: str = ""

    @property
    def sees_freeze_details(self) -> bool:
        """Return whether the caller may learn why an account is frozen (account_scope.py, rule 6)."""
        return not self.accounts or Operations.operate in self.operations

    @property
    def recorded_name(self) -> str:
        """Return the name under which the ledger records this caller's writes."""
        return LOCAL_CALLER if self is LOCAL else self.name


def operations_of(role: Role | None) -> frozenset[Operation[Any, Any]]:
    """Return the operations that a role may call. A role of None may call all of them."""
    roles = set(Role) if role is None else {role} | _INCLUDED_ROLES[role]
    return frozenset(operation for operation in OPERATIONS.values() if operation.role in roles)


# Every caller of a cluster without TLS. It may do everything.
LOCAL: Final = Caller("a program on this machine", operations_of(None))
# Another node of the cluster gets read access, because it has the whole ledger on its own disk anyway.
NODE: Final = Caller("a node", operations_of(Role.READER))
UNAUTHENTICATED: Final = Caller("a program without certificate or token", frozenset({Operations.log_in}))


def known_client(name: str, role: str) -> Caller:
    """Return the Caller for a name and role taken from a certificate or the access list.

    An empty role, which is that of a certificate of all roles, allows everything. A role that this release does not
    know allows only monitoring.
    """
    if not role:
        return Caller(name, operations_of(None))
    return Caller(name, operations_of(next((known for known in Role if known.value == role), Role.MONITOR)))


def with_current_rights(caller: Caller, access: Mapping[str, Access]) -> Caller:
    """Return the caller with the rights that the access list gives it now. The list can only reduce its rights."""
    entry = access.get(caller.name)
    if entry is None:
        return caller  # A caller that is not listed keeps the rights of its certificate.
    listed = _caller_of_entry(entry)
    if caller is listed or listed.operations <= caller.operations:
        return listed
    return Caller(entry.name, listed.operations & caller.operations, entry.accounts)


@lru_cache(maxsize=4096)
def _caller_of_entry(entry: Access) -> Caller:
    """Return the Caller for an entry of the access list. A revoked entry has the role "", and gets no operations."""
    # `plain_role` is the role without the expiry and the rights that may follow it, as in "payer -backdate +force".
    operations = known_client(entry.name, entry.plain_role).operations if entry.role else frozenset()
    return Caller(entry.name, operations, entry.accounts)


def may_force(caller: Caller, access: Mapping[str, Access]) -> bool:
    """Return whether the caller may send FORCED transfers. That needs the right "force", or a certificate of all roles.

    A caller with all roles could get the same effect anyway, by lifting the limit or the freeze.
    """
    entry = access.get(caller.name)
    return caller.operations == LOCAL.operations if entry is None else "force" in entry.extra


def may_backdate(caller: Caller, access: Mapping[str, Access]) -> bool:
    """Return whether the caller may send value dates and imports, which the access list can forbid."""
    entry = access.get(caller.name)
    return entry is None or "backdate" not in entry.withheld


def may_relay(caller: Caller, access: Mapping[str, Access]) -> bool:
    """Return whether the caller may store how far a relay (which forwards events to webhooks) has got.

    The reader role is not enough, because storing a position writes to the log and can raise alerts.
    """
    entry = access.get(caller.name)
    return caller.operations == LOCAL.operations if entry is None else "relay" in entry.extra


def caller_for_token(token: str, access: Mapping[str, Access]) -> Caller | None:
    """Return the caller that owns this token, or None if the token is unknown or revoked.

    White space and a byte order mark from the token's file are ignored, unless the token was granted with them.
    """
    for candidate in (token, token.removeprefix("\ufeff").strip()):
        # A token begins with its owner's name and a dot.
        entry = access.get(candidate.partition(".")[0])
        # A revoked entry has an empty `token`, which matches no hash.
        if entry is not None and compare_digest(entry.token, token_hash(candidate)):
            return _caller_of_entry(entry)
    return None


def token_hash(token: str) -> bytes:
    """Return the hash that the access list stores for a token. Tokens are random, so an unsalted hash is safe."""
    return hashlib.sha256(token.encode()).digest()
