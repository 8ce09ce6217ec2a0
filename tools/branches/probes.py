"""Puts probes into Python source. A probe sets one byte of a file that all processes map into memory.

A branch is what it is for coverage.py: one of the two ways on from an `if`, `elif`, `while`, `for` or `case`.
Functions and `except` clauses get a probe too.
"""

import ast
from dataclasses import dataclass
from enum import Enum
from pathlib import Path
from typing import cast


class Kind(Enum):
    """The value says what it means if no test has reached the probe."""

    TRUE = "never true"
    FALSE = "never false"
    ENTERED = "never entered"
    FINISHED = "never run to its end"
    CALLED = "never called"
    CAUGHT = "never caught"

    @property
    def is_branch(self) -> bool:
        return self not in (Kind.CALLED, Kind.CAUGHT)


@dataclass(frozen=True)
class Probe:
    file: str
    line: int
    kind: Kind


class ProbeList(list[Probe]):
    """A probe's position in this list is that of its byte."""

    def add(self, file: str, line: int, kind: Kind) -> int:
        self.append(Probe(file, line, kind))
        return len(self) - 1


PYTHON_MAPPING = """
import builtins, mmap
if not hasattr(builtins, "__reached__"):
    with open({path!r}, "r+b") as file:
        builtins.__reached__ = mmap.mmap(file.fileno(), 0)
    builtins.__seen__ = [0] * len(__reached__)
"""


def python_with_probes(source: str, file: str, probes: ProbeList, reached: Path) -> ast.Module:
    """Returns the module with probes that write to `reached`. All statements keep their line numbers."""
    module = ast.parse(source)
    for node in list(ast.walk(module)):
        add_python_probes(node, file, probes)
    mapping = PYTHON_MAPPING.format(path=str(reached))
    start = next((place for place, one in enumerate(module.body) if not must_be_first(one)), len(module.body))
    # The module keeps its own references, because Python resets the builtins before the last objects are finalized.
    references = "__reached__ = __reached__; __seen__ = __seen__"
    module.body[start:start] = ast.parse(f"exec({mapping!r}, {{}}); {references}").body
    return module


def add_python_probes(node: ast.AST, file: str, probes: ProbeList) -> None:
    def probe(line: int, kind: Kind) -> ast.stmt:
        number = probes.add(file, line, kind)
        # The process's own list is quicker to read than the mapping.
        return parsed_at(line, f"if not __seen__[{number}]: __seen__[{number}] = __reached__[{number}] = 1")

    match node:
        case ast.If(ast.Name("TYPE_CHECKING")) | ast.While(ast.Constant()):
            pass
        case ast.If() | ast.While():
            node.body.insert(0, probe(node.lineno, Kind.TRUE))
            node.orelse.insert(0, probe(node.lineno, Kind.FALSE))
        case ast.For() | ast.AsyncFor():
            node.body.insert(0, probe(node.lineno, Kind.ENTERED))
            node.orelse.insert(0, probe(node.lineno, Kind.FINISHED))
        case ast.ExceptHandler():
            node.body.insert(0, probe(node.lineno, Kind.CAUGHT))
        case ast.FunctionDef() | ast.AsyncFunctionDef() if not all(map(is_constant, node.body)):
            node.body.insert(int(is_constant(node.body[0])), probe(node.lineno, Kind.CALLED))
        case ast.Match():
            cases = []
            for case in node.cases:
                cases.append(case)
                if case.guard or not (isinstance(case.pattern, ast.MatchAs) and case.pattern.pattern is None):
                    line = case.pattern.lineno
                    case.body.insert(0, probe(line, Kind.TRUE))
                    # A further case that never matches: its guard returns None.
                    guard = f"__reached__.__setitem__({probes.add(file, line, Kind.FALSE)}, 1)"
                    cases += cast(ast.Match, parsed_at(line, f"match 0:\n case _ if {guard}: pass")).cases
            node.cases = cases


def parsed_at(line: int, statement: str) -> ast.stmt:
    parsed = ast.parse(statement).body[0]
    for node in ast.walk(parsed):
        vars(node).update(lineno=line, end_lineno=line, col_offset=0, end_col_offset=0)
    return parsed


def is_constant(statement: ast.stmt) -> bool:
    """A docstring, or `...`."""
    return isinstance(statement, ast.Expr) and isinstance(statement.value, ast.Constant)


def must_be_first(statement: ast.stmt) -> bool:
    return is_constant(statement) or (isinstance(statement, ast.ImportFrom) and statement.module == "__future__")
