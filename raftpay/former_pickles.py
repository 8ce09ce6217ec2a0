"""Lets the pickles that earlier releases wrote load, although their classes have since moved or gained fields.

Moved classes: a pickle names a class by the module that defined it. If that module is gone, former_paths.py makes a
stand-in module, which calls `find_class`. A module that still exists but has lost the class must itself define
`__getattr__ = partial(find_class, __name__)`.

New fields: a dataclass that has gained fields is decorated with `loads_older_pickles`.
"""

import dataclasses
from importlib import import_module
from typing import Any, Final, TypeVar

# The modules that now hold the classes of a node's status and of other replies.
_STATUS_MODULES: Final = (
    "raftpay.protocol.status",
    "raftpay.protocol.recovery",
    "raftpay.protocol.relays",
    "raftpay.protocol",
)

# Each key is a private module that the pickles of some release name, so never change or remove a key. Its value lists
# the modules in which to look for its classes now. `raftpay` itself is always searched first, so the value is empty if
# `raftpay` exports all of them.
PICKLED_MODULES: Final[dict[str, tuple[str, ...]]] = {
    "raftpay.app.views": ("raftpay.app.views",),
    "raftpay.client.answers": ("raftpay.client.outcomes", *_STATUS_MODULES),
    "raftpay.client.outcomes": ("raftpay.client.outcomes",),
    "raftpay.client.transactions": ("raftpay.client.transactions",),
    "raftpay.errors": ("raftpay.errors",),
    "raftpay.indicators": ("raftpay.indicators",),
    "raftpay.ledger.audit": ("raftpay.ledger.audit",),
    "raftpay.ledger.receipts": ("raftpay.ledger",),
    "raftpay.ledger.records": (),
    "raftpay.ledger.reports": (),
    "raftpay.ledger.results": ("raftpay.ledger",),
    "raftpay.ledger.transfer_results": (),
    "raftpay.ledger.types": (),
    "raftpay.money": (),
    "raftpay.operations.recovery": _STATUS_MODULES,
    "raftpay.operations.relays": _STATUS_MODULES,
    "raftpay.operations.replies": _STATUS_MODULES,
    "raftpay.operations.status": _STATUS_MODULES,
    "raftpay.ops.pay.lines": ("raftpay.ops.pay",),
    "raftpay.ops.pay.run": ("raftpay.ops.pay",),
    "raftpay.payment_files.layout": ("raftpay.payment_files",),
    "raftpay.payment_files.legacy_api": ("raftpay.ops.pay",),
    "raftpay.payment_files.lines": ("raftpay.payment_files",),
    "raftpay.payment_files.options": ("raftpay.payment_files",),
    "raftpay.payment_files.summary": ("raftpay.payment_files",),
    "raftpay.payments.layout": ("raftpay.payments",),
    "raftpay.payments.legacy_api": ("raftpay.ops.pay",),
    "raftpay.payments.lines": ("raftpay.payments",),
    "raftpay.payments.options": ("raftpay.payments",),
    "raftpay.payments.summary": ("raftpay.payments",),
    "raftpay.protocol.recovery": _STATUS_MODULES,
    "raftpay.protocol.relays": _STATUS_MODULES,
    "raftpay.protocol.replies": _STATUS_MODULES,
    "raftpay.protocol.status": _STATUS_MODULES,
}

# A frozen dataclass is pickled as a list of values without names, so the length of the list tells its version. Each key
# is a class and the length of an older list. The value names the fields that such a list lacks, because they were
# inserted later. Fields that were appended at the end of the class need no entry.
_INSERTED_FIELDS: Final = {
    ("RaftConfig", 6): "election_round_trips_min",
    ("LimitsConfig", 7): "message_timeout_s waiting_bytes_max",
    ("ClusterConfig", 9): "leader_zone step_aside replace_after_s tls backup standby clocks",
    ("ClusterConfig", 14): "step_aside replace_after_s",
    ("ClusterConfig", 16): "replace_after_s",
}

Dataclass = TypeVar("Dataclass")


def find_class(former_module: str, name: str) -> object:
    """Return the class that `former_module` defined as `name`, wherever it is now. Raises AttributeError."""
    for path in ("raftpay", *PICKLED_MODULES.get(former_module, ())):
        module = import_module(path)
        # Do not simply try `getattr`: a stand-in would call this function again.
        if name in dir(module) and not name.startswith("__"):
            return getattr(module, name)
    raise AttributeError(f"module {former_module!r} has no attribute {name!r}")


def loads_older_pickles(kind: type[Dataclass]) -> type[Dataclass]:
    """Decorate a dataclass with slots that has gained fields. In an older pickle, those get their defaults."""
    kind.__setstate__ = _set_fields  # type: ignore[attr-defined]
    return kind


def _set_fields(instance: Any, state: list[object] | tuple[None, dict[str, object]]) -> None:  # Any: a dataclass
    """Restore a dataclass from its pickled `state`, and give the fields that the pickle lacks their defaults.

    `state` is a list of values for a frozen dataclass, and (None, values by name) for any other.
    """
    fields = dataclasses.fields(instance)
    if isinstance(state, list):
        inserted = _INSERTED_FIELDS.get((type(instance).__name__, len(state)), "").split()
        values = dict(zip((field.name for field in fields if field.name not in inserted), state, strict=False))
    else:
        values = state[1]
    for field in fields:
        if field.name not in values:
            factory = field.default_factory
            values[field.name] = field.default if factory is dataclasses.MISSING else factory()
    for name, value in values.items():
        object.__setattr__(instance, name, value)
