"""pytest 8.4.0 evaluates the annotations of every fixture, and a name that it cannot find ends the whole run."""

import inspect

import pytest

from raftpay import pytest_plugin

FIXTURES = [name for name in vars(pytest_plugin) if name.startswith("raftpay_")]


@pytest.mark.parametrize("name", FIXTURES)
def test_a_fixtures_signature_needs_no_name_that_is_imported_only_for_type_checkers(name):
    assert inspect.signature(getattr(pytest_plugin, name)).return_annotation.startswith("Iterator[")
