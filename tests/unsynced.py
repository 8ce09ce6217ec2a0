"""A module imports this fixture if its tests write many real files, and none of them is about a crash."""

import os

import pytest


@pytest.fixture(autouse=True)
def without_fsync(monkeypatch):
    for name in ("fsync", "fdatasync"):
        monkeypatch.setattr(os, name, lambda _fd: None, raising=False)
