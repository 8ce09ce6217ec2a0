"""The constants that hatch_build.py generates for the compiled code."""

import re
import tomllib
from ast import literal_eval
from importlib import import_module
from pathlib import Path

import pytest

import hatch_build

ROOT = Path(__file__).resolve().parent.parent
NATIVE = ROOT / hatch_build.FOLDER
LISTED = tomllib.loads((NATIVE / "constants.toml").read_text())


def imported_values(extension: str) -> dict[str, object]:
    """The listed constants as the running Python code has them. The build only parses that code."""
    values: dict[str, object] = {}
    for file, entries in LISTED[extension].items():
        names = vars(import_module("raftpay." + file.removesuffix(".py").replace("/", ".")))
        for entry in entries:
            if entry.endswith(".*"):
                values |= names[entry.removesuffix(".*")].__members__
            else:
                name, _, expression = entry.partition(" = ")
                value = eval(expression or name, dict(names))
                values[name] = value.encode() if isinstance(value, str) else value
    return values


@pytest.mark.parametrize("extension", LISTED)
def test_the_generated_constants_are_those_of_the_python_code(extension: str) -> None:
    declared = re.findall(r"^cdef .*?(\w+) = (.+)$", (NATIVE / f"generated/{extension}.pxi").read_text(), re.MULTILINE)

    assert {name: literal_eval(value) for name, value in declared} == imported_values(extension), "run `make .venv`"


def test_only_a_changed_constant_rewrites_the_generated_file(tmp_path: Path) -> None:
    native, limits = tmp_path / hatch_build.FOLDER, tmp_path / "raftpay" / "limits.py"
    generated = native / "generated" / "tiny.pxi"
    generated.parent.mkdir(parents=True)
    (native / "constants.toml").write_text('[tiny]\n"limits.py" = ["BYTES_MAX"]\n')
    limits.write_text("PAGES = 2\nBYTES_MAX = PAGES << 12\n")
    hatch_build.write_constants(tmp_path)
    written_ns = generated.stat().st_mtime_ns

    limits.write_text("PAGES = 2\nOTHER = 1\nBYTES_MAX = PAGES << 12\n")
    hatch_build.write_constants(tmp_path)
    assert generated.stat().st_mtime_ns == written_ns

    limits.write_text("PAGES = 3\nBYTES_MAX = PAGES << 12\n")
    hatch_build.write_constants(tmp_path)
    assert generated.read_text().endswith("BYTES_MAX = 12288\n")
