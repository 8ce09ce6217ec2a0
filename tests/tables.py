"""Helps to write a test as a table of named cases."""

from contextlib import nullcontext

import pytest


def table(columns, rows):
    """Parametrize a test. `rows` has the values of each case by its name."""
    return pytest.mark.parametrize(columns, rows.values(), ids=rows)


def expecting(outcome):
    """If the outcome is an error, expect one of its type that matches its message. Otherwise expect none."""
    if isinstance(outcome, Exception):
        return pytest.raises(type(outcome), match=str(outcome) or None)
    return nullcontext()


def says(text, part):
    """Return whether the text has this part. An empty part asks for an empty text."""
    return part in text if part else not text


def nothing(*_):
    """The change that a case makes if it is the ordinary one."""
