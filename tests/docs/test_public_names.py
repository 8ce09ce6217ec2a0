"""The reference names all that is public, even where it leaves the details to `--help`, openapi.json or a docstring."""

import builtins
import re

import pytest

import raftpay
from raftpay.gateway.api import ROUTES
from raftpay.model.protocol import OPERATIONS
from tests.cli.command_tree import all_commands
from tests.docs.manual import ROOT

PYTHON_NAMES = [*raftpay.__all__, *dir(raftpay.AsyncClient), *raftpay.NodeStatus.__struct_fields__]
NAMES_BY_PAGE = {
    "cli.md": [word for command in all_commands() for word in command],
    "http.md": [f"{route.method} {route.path}" for route in ROUTES if route.is_described],
    "protocol.md": list(OPERATIONS),
    "python.md": [name for name in PYTHON_NAMES if not name.startswith("_")],
}


@pytest.mark.parametrize("page", NAMES_BY_PAGE)
def test_a_page_has_each_name_as_code_or_as_a_heading(page: str) -> None:
    text = (ROOT / "docs/reference" / page).read_text()
    listed = {*re.findall(r"`([^`\n]+)`", text), *re.findall(r"^#+ (?:AsyncClient\.)?(\w+)$", text, re.MULTILINE)}

    assert NAMES_BY_PAGE[page]
    assert [name for name in NAMES_BY_PAGE[page] if name not in listed] == []


def test_each_error_that_the_python_reference_names_can_be_imported_from_raftpay() -> None:
    words = set(re.findall(r"\w+", (ROOT / "docs/reference/python.md").read_text()))
    kinds = [raftpay.RaftpayError]
    for kind in kinds:
        kinds += kind.__subclasses__()
    errors = {word for word in words if word.endswith("Error")} | (words & {kind.__name__ for kind in kinds})

    assert errors - set(dir(builtins)) - set(raftpay.__all__) == set()
