"""Keeps the import paths of earlier releases working after their modules have moved.

`raftpay/__init__.py` calls `install`, which appends an import finder to `sys.meta_path`. Being last, the finder is
asked only for paths that have no file. It makes a stand-in module for three kinds of path:

- a key of FORMER_PATHS. For example, `raftpay.ops.local` gets the names of `raftpay.local.cluster`.
- a module of `raftpay.payments`, a package that is now called `raftpay.payment_files`.
- a key of PICKLED_MODULES, which old pickles name. Its stand-in looks up each class where it is now.
"""

import sys
from collections.abc import Sequence
from functools import partial
from importlib import import_module
from importlib.machinery import ModuleSpec
from importlib.util import find_spec
from operator import attrgetter
from types import ModuleType
from typing import Final

from raftpay.former_pickles import PICKLED_MODULES, find_class

# Maps each old import path to the module that replaces it.
FORMER_PATHS: Final = {
    "raftpay.gateway.views": "raftpay.app.views",
    "raftpay.operations": "raftpay.protocol",
    "raftpay.ops.drills.standards": "raftpay_lab.drills.standards",
    "raftpay.ops.local": "raftpay.local.cluster",
    "raftpay.ops.pay": "raftpay.payment_files.legacy_api",
    "raftpay.ops.ports": "raftpay.local.ports",
    "raftpay.ops.statement": "raftpay.app.statement",
    "raftpay.payments.decimals": "raftpay.money.decimals",
    "raftpay.payments.json_lines": "raftpay.app.json_lines",
    "raftpay.payments.money": "raftpay.money",
    "raftpay.payments.written": "raftpay.money.notation",
}


def _former_names(path: str, target: ModuleType) -> dict[str, object]:
    """Return the names that the old module `path` had, but that its replacement `target` has dropped or renamed."""
    if path == "raftpay.ops.statement":
        camt = import_module("raftpay.payment_files.iso20022.camt")
        return {
            "Books": target.StatementSource,
            "Line": target.StatementLine,
            "Reading": target.StatementState,
            "camt053": camt.camt053,
            "camt_entries": camt.camt_entries,
            "camt_head": camt.camt_head,
            "posted": attrgetter("balance"),
        }
    if path == "raftpay.payments.written":
        return {
            "Written": target.WrittenAmount,
            "both_ways": target.describe_ambiguity,
            "plain": target.plain_number,
            "split": target.split_amount,
        }
    return {}


def _path_in_payment_files(path: str) -> str | None:
    """Return the present path of a module that moved from `payments` to `payment_files`, or None for any other path."""
    present = path.replace("raftpay.payments.", "raftpay.payment_files.", 1)
    return present if path.startswith("raftpay.payments.") and find_spec(present) else None


class _FormerPathFinder:
    """Finds and loads the modules of FORMER_PATHS and PICKLED_MODULES, and their packages, for `importlib`."""

    def find_spec(self, name: str, _path: Sequence[str] | None, _target: ModuleType | None = None) -> ModuleSpec | None:
        paths = (*FORMER_PATHS, *PICKLED_MODULES)
        is_package = any(path.startswith(f"{name}.") for path in paths)
        if name not in paths and not is_package and _path_in_payment_files(name) is None:
            return None
        # mypy wants an importlib.abc.Loader here. This class does not inherit from it, because that import is slow.
        return ModuleSpec(name, self, is_package=is_package)  # type: ignore[arg-type]

    def create_module(self, _spec: ModuleSpec) -> None:
        return None  # Python then creates an ordinary empty module.

    def exec_module(self, module: ModuleType) -> None:
        """Fill the empty stand-in `module`. A mere parent package of old paths, such as `raftpay.ops`, stays empty."""
        if (present := _path_in_payment_files(module.__name__)) is not None:
            target = import_module(present)
            if hasattr(target, "__path__"):
                # The target is a package. Give the stand-in an empty `__path__`: with the real package's path, Python
                # would load each of its modules a second time under the old name.
                vars(module).update(__path__=[], __getattr__=partial(getattr, target))
                # `import *` reads the module's own dictionary, and does not ask `__getattr__`.
                vars(module).update({name: value for name, value in vars(target).items() if not name.startswith("__")})
            else:
                # The target is a plain module, so make the old path an alias of it.
                sys.modules[module.__name__] = target
        elif module.__name__ in PICKLED_MODULES:
            vars(module)["__getattr__"] = partial(find_class, module.__name__)
        if (target_path := FORMER_PATHS.get(module.__name__)) is not None:
            target = import_module(target_path)
            vars(module).update({name: value for name, value in vars(target).items() if not name.startswith("__")})
            vars(module).update(_former_names(module.__name__, target))


def install() -> None:
    sys.meta_path.append(_FormerPathFinder())
