"""The engine overrides private methods of one version of PySyncObj: any other must be read again before it is used."""

import ast
import inspect
import re
import time
from importlib.metadata import version
from pathlib import Path

from pysyncobj import SyncObj, syncobj

from raftpay.core.raft.rules.pysyncobj_state import RaftState


def test_the_installed_pysyncobj_is_the_one_the_overrides_were_written_for() -> None:
    assert version("pysyncobj") == "0.3.17"


def test_every_private_name_that_the_engine_touches_exists_in_pysyncobj() -> None:
    touched = _private_names_of_stock(Path(inspect.getfile(RaftState)))

    missing = touched - _names(Path(syncobj.__file__))

    assert touched
    assert missing == set()


def test_overridden_methods_are_methods_of_pysyncobj() -> None:
    overridden = [
        name for name in vars(RaftState) if name.startswith("_SyncObj__") and callable(getattr(RaftState, name))
    ]

    assert len(overridden) >= 2
    assert [name for name in overridden if not hasattr(SyncObj, name)] == []


def test_no_other_module_touches_private_names_of_pysyncobj() -> None:
    adapter = Path(inspect.getfile(RaftState))
    root = Path(__file__).resolve().parents[3]
    sources = [path for folder in ("raftpay", "raftpay_lab", "cli") for path in (root / folder).rglob("*.py")]
    private = re.compile(r"_SyncObj__|^ *(from|import) pysyncobj\b", re.MULTILINE)

    assert [path.name for path in sources if private.search(path.read_text())] == [adapter.name]


def test_there_is_no_method_to_replicate_in_the_engine() -> None:
    names = [name for kind in RaftState.__mro__ for name in vars(kind)]

    assert "doTick" in names
    assert [name for name in names if hasattr(inspect.getattr_static(RaftState, name), "replicated")] == []


def test_pickle_is_out_of_reach_of_the_engine() -> None:
    assert type(syncobj.pickle).__name__ == "_PickleRefused"


def test_another_user_of_pysyncobj_in_the_process_keeps_its_clock(lab, monkeypatch) -> None:
    monkeypatch.setattr(syncobj, "monotonicTime", time.monotonic)

    lab.elect("n1")

    assert syncobj.monotonicTime is time.monotonic


def _names(path: Path) -> set[str]:
    """Of the attributes, variables and functions in a module; and its strings, which `getattr` may take as names."""
    nodes = ast.walk(ast.parse(path.read_text()))
    found = (getattr(node, field, None) for node in nodes for field in ("attr", "id", "name", "value"))
    return {name for name in found if isinstance(name, str)}


def _private_names_of_stock(path: Path) -> set[str]:
    return {name.removeprefix("_SyncObj") for name in _names(path) if name.startswith("_SyncObj__")}
