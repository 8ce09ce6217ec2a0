"""What a program pickled with an earlier release loads, with the same values. record_pickles.py wrote the pickles."""

import base64
import io
import json
import pickle
import sys
from importlib import import_module
from pathlib import Path
from typing import Any

import pytest

from raftpay import former_paths
from raftpay.former_pickles import PICKLED_MODULES, find_class
from tests.record_pickles import PUBLIC_MODULES, describe, record
from tests.releases.table import RELEASES

# a623c7f was no release.
COMMITS = [release.commit for release in RELEASES if release.commit != "a623c7f"]


def recorded(commit: str) -> list[dict[str, Any]]:
    return list(json.loads((Path(__file__).parent / "recorded_pickles" / f"{commit}.json").read_text()))


def without_additions(now: Any, before: Any) -> Any:
    """Return the description `now` without the fields that `before` lacks."""
    if isinstance(now, dict) and isinstance(before, dict):
        return {key: without_additions(inner, before[key]) for key, inner in now.items() if key in before}
    if isinstance(now, list) and isinstance(before, list) and len(now) == len(before):
        return list(map(without_additions, now, before))
    return now


class NotingUnpickler(pickle.Unpickler):
    def __init__(self, stored: str, classes: dict[tuple[str, str], object]) -> None:
        super().__init__(io.BytesIO(base64.b64decode(stored)))
        self._classes = classes

    def find_class(self, module: str, name: str) -> Any:
        self._classes[module, name] = super().find_class(module, name)
        return self._classes[module, name]


@pytest.mark.parametrize("commit", COMMITS)
def test_the_pickles_of_a_release_load_with_their_values(commit: str) -> None:
    """If a class has moved or gained a field, raftpay/former_pickles.py says what to do."""
    samples = recorded(commit)

    assert {"Outcome", "Outcomes", "NodeStatus", "Summary"} <= {one["class"].rpartition(".")[2] for one in samples}
    for sample in samples:
        loaded = pickle.loads(base64.b64decode(sample["pickle"]))
        assert without_additions(describe(loaded), sample["value"]) == sample["value"], sample["class"]


def test_the_pickles_of_this_release_load() -> None:
    for sample in record():
        assert describe(pickle.loads(base64.b64decode(sample["pickle"]))) == sample["value"]


def test_every_pickled_class_would_be_found_if_its_private_module_were_gone() -> None:
    classes: dict[tuple[str, str], object] = {}
    for commit in COMMITS:
        for sample in recorded(commit):
            NotingUnpickler(sample["pickle"], classes).load()
    public = {*former_paths.FORMER_PATHS, *(f"raftpay.{name}" for name in PUBLIC_MODULES)}
    private = {key: kind for key, kind in classes.items() if key[0].startswith("raftpay") and key[0] not in public}

    assert {module for module, _ in private} == set(PICKLED_MODULES)
    assert {key: find_class(*key) for key in private} == private


def test_a_pickled_module_is_found_although_its_whole_package_is_gone(monkeypatch) -> None:
    monkeypatch.setitem(PICKLED_MODULES, "raftpay.gone.replies", ("raftpay.gone.replies", "raftpay.protocol"))
    try:
        assert pickle.loads(b"craftpay.gone.replies\nMemberList\n.") is import_module("raftpay.protocol").MemberList
        with pytest.raises(AttributeError, match="has no attribute 'Nothing'"):
            import_module("raftpay.gone.replies").Nothing  # noqa: B018
    finally:
        for name in ("raftpay.gone", "raftpay.gone.replies"):
            sys.modules.pop(name, None)
