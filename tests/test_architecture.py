"""The house itself: which room may import which, how large files and functions may grow, what must stay light.

The floors are those of docs/internals/architecture.md. The sizes are ratchets: an exception is written here with its
reason.
"""

import ast
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parent.parent
PACKAGES = {"raftpay": ROOT / "raftpay", "raftpay_cli": ROOT / "cli" / "raftpay_cli"}

FLOORS = {
    "errors": 0,
    "log": 0,
    "addresses": 0,
    "zstd": 0,
    "times": 0,
    "lease_clock": 0,
    "drafts": 0,
    "indicators": 0,
    "ledger": 0,
    "native": 0,
    "money": 1,
    "storage": 1,
    "archive": 1,
    "wire": 1,
    "config": 1,
    "operations": 1,
    "raft": 2,
    "client": 2,
    "app": 3,
    "health": 4,
    "replica": 4,
    "payments": 4,
    "service": 5,
    "recovery": 5,
    "fronts": 6,
    "node": 7,
    "ops": 8,
    "sim": 8,
    "raftpay": 8,
    "gateway": 8,
    "relay": 8,
    "local": 9,
    "drills": 10,
    "raftpay_cli": 11,
    "pytest_plugin": 11,
}
# Rooms of one floor do not import each other, with these doors as the exceptions.
SIDE_DOORS = {
    ("raftpay", "node"): "the front door re-exports nothing of the node, but may name it for lazy loading",
    ("ops", "local"): "ops/local.py and ops/ports.py keep the paths of earlier releases importable",
    ("ops", "drills"): "so does ops/drills/",
    ("archive", "storage"): "sealed files lie on the disk that storage gives, and a simulation stands in for it there",
    ("ledger", "errors"): "the errors are a floor of their own, below everything",
    ("ledger", "native"): "the compiled part of the ledger, which knows it only by what it is given",
}
# The parts of a room, lowest first.
PARTS = {
    "ledger": ["tables", "rules", "snapshot", "query"],
    "archive": ["parquet", "index", "sql"],
    "recovery": ["stores", "live", "reconcile"],
}
# These rooms carry bytes: the books are none of their business.
BLIND_ROOMS = {"raft", "storage", "wire"}
# One room, one outside library.
OWNED_LIBRARIES = {
    "pysyncobj": {"raft"},
    "prometheus_client": {"node"},
    "click": {"raftpay_cli"},
    "pytest": {"pytest_plugin"},
    "rich": {"raftpay_cli"},
    "cryptography": {"ops", "recovery", "relay"},
    "pyrage": {"recovery"},
    "backports": {"zstd"},
    "obstore": {"recovery"},
    "crc32c": {"storage", "wire", "archive"},
    "duckdb": {"archive", "drills"},  # a drill reads an export as its users do
    "numpy": {"archive"},
    "aiohttp": {"gateway", "relay", "drills"},  # a bench loads a gateway
    "nats": {"relay"},
}
# Nothing that waits, asks the clock or rolls dice may take part in the books.
IMPURE_MODULES = {
    "asyncio",
    "logging",
    "os",
    "pathlib",
    "random",
    "secrets",
    "socket",
    "threading",
    "time",
    "uuid",
    "datetime",
}

FILE_LINES_MAX = 600
FUNCTION_LINES_MAX = 70
POSITIONAL_PARAMETERS_MAX = 5
LONGER_FILES: dict[str, tuple[int, str]] = {}
LONGER_FUNCTIONS: dict[str, tuple[int, str]] = {}
FORBIDDEN_FILE_NAMES = {"utils.py", "helpers.py", "common.py", "base.py"}


@dataclass(frozen=True)
class Module:
    """A file of the house, read once. imports: (line, name), wherever in the file, names of submodules included."""

    name: str
    path: Path
    text: str
    tree: ast.Module
    nodes: list[ast.AST]
    imports: tuple[tuple[int, str], ...]

    @property
    def room(self) -> str:
        package, _, rest = self.name.partition(".")
        if package != "raftpay":
            return package
        return rest.split(".")[0] if rest else "raftpay"

    @property
    def functions(self) -> Iterator[ast.FunctionDef | ast.AsyncFunctionDef]:
        return (node for node in self.nodes if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef))


def imports_of(nodes: list[ast.AST], package: str) -> Iterator[tuple[int, str]]:
    for node in nodes:
        if isinstance(node, ast.Import):
            for alias in node.names:
                yield node.lineno, alias.name
        elif isinstance(node, ast.ImportFrom):
            source = node.module or ""
            if node.level:
                parents = package.split(".")[: len(package.split(".")) - node.level + 1]
                source = ".".join([*parents, source] if source else parents)
            yield node.lineno, source
            for alias in node.names:
                yield node.lineno, f"{source}.{alias.name}"


def read_module(package: str, folder: Path, path: Path) -> Module:
    name = ".".join((package, *path.relative_to(folder).with_suffix("").parts)).removesuffix(".__init__")
    text = path.read_text()
    tree = ast.parse(text)
    own_package = name if path.name == "__init__.py" else name.rpartition(".")[0]
    nodes = list(ast.walk(tree))
    return Module(name, path, text, tree, nodes, tuple(imports_of(nodes, own_package)))


@pytest.fixture(scope="module")
def house() -> dict[str, Module]:
    modules = [
        read_module(package, folder, path)
        for package, folder in PACKAGES.items()
        for path in sorted(folder.rglob("*.py"))
    ]
    return {module.name: module for module in modules}


def test_a_door_opens_only_downward(house: dict[str, Module]) -> None:
    wrong = []
    for module in house.values():
        here = module.room
        for line, name in module.imports:
            if name == "raftpay" or name not in house:
                continue
            there = house[name].room
            if there == here or (here, there) in SIDE_DOORS:
                continue
            if FLOORS[there] >= FLOORS[here]:
                wrong.append(f"{module.path}:{line}: floor {FLOORS[here]} imports {name} of floor {FLOORS[there]}")
            if here in BLIND_ROOMS and there == "ledger":
                wrong.append(f"{module.path}:{line}: {here} carries bytes and must not know the ledger")

    assert wrong == []


@pytest.mark.parametrize("room", PARTS)
def test_a_part_of_a_room_imports_no_higher_part(house, room):
    parts = [f"raftpay.{room}.{part}." for part in PARTS[room]]

    for place, part in enumerate(parts):
        used = {name for module in house.values() if module.name.startswith(part) for _, name in module.imports}
        assert used
        assert [name for name in used if name.startswith(tuple(parts[place + 1 :]))] == []


def test_a_library_is_known_to_its_room_only(house: dict[str, Module]) -> None:
    wrong = [
        f"{module.path}:{line}: {module.room} imports {name}"
        for module in house.values()
        for line, name in module.imports
        if module.room not in OWNED_LIBRARIES.get(name.split(".")[0], {module.room})
    ]

    assert wrong == []


def test_the_ledger_is_pure(house: dict[str, Module]) -> None:
    ledger = [module for module in house.values() if module.room == "ledger"]

    impure = [
        f"{module.path}:{line}: {name}"
        for module in ledger
        for line, name in module.imports
        if name.split(".")[0] in IMPURE_MODULES and name not in ("datetime", "datetime.date")
    ]
    # A date is only a value, as long as nobody asks for today's.
    impure += [str(module.path) for module in ledger if "today(" in module.text or "import datetime" in module.text]
    waits = [
        f"{module.path}:{node.lineno}"
        for module in ledger
        for node in module.nodes
        if isinstance(node, ast.Await | ast.AsyncFunctionDef)
    ]

    assert ledger
    assert impure == []
    assert waits == []


def test_no_modules_import_each_other_in_a_circle(house: dict[str, Module]) -> None:
    graph = {name: {other for _, other in module.imports if other in house} for name, module in house.items()}
    for package in graph:
        graph[package].discard(package)
    state: dict[str, int] = {}
    circles: list[list[str]] = []

    def visit(module: str, trail: list[str]) -> None:
        if state.get(module) == 1:
            circles.append([*trail[trail.index(module) :], module])
        if module in state:
            return
        state[module] = 1
        # A package imports its own submodules, and they may import its siblings: only modules proper count.
        for other in sorted(graph[module]):
            if not module.startswith(f"{other}."):
                visit(other, [*trail, module])
        state[module] = 2

    for module in sorted(graph):
        visit(module, [])

    assert circles == []


def test_files_and_functions_stay_small(house: dict[str, Module]) -> None:
    too_long = []
    for name, module in house.items():
        lines = len(module.text.splitlines())
        if lines > LONGER_FILES.get(name, (FILE_LINES_MAX, ""))[0]:
            too_long.append(f"{module.path}: {lines} lines")
        for node in module.functions:
            lines = (node.end_lineno or node.lineno) - node.lineno + 1
            if lines > LONGER_FUNCTIONS.get(f"{name}.{node.name}", (FUNCTION_LINES_MAX, ""))[0]:
                too_long.append(f"{module.path}:{node.lineno}: {node.name} has {lines} lines")

    assert too_long == []


def test_functions_take_few_positional_parameters(house: dict[str, Module]) -> None:
    too_many = []
    for module in house.values():
        for node in module.functions:
            decorated = any("command" in ast.unparse(decorator) for decorator in node.decorator_list)
            positional = [a.arg for a in (*node.args.posonlyargs, *node.args.args) if a.arg not in ("self", "cls")]
            if len(positional) > POSITIONAL_PARAMETERS_MAX and not decorated:
                too_many.append(f"{module.path}:{node.lineno}: {node.name} takes {len(positional)}")

    assert too_many == []


def test_each_module_says_what_lives_in_it(house: dict[str, Module]) -> None:
    silent = [module.path for module in house.values() if module.text.strip() and not ast.get_docstring(module.tree)]
    nameless = [module.path for module in house.values() if module.path.name in FORBIDDEN_FILE_NAMES]

    assert silent == []
    assert nameless == []


def test_the_front_door_is_short_and_light(processes) -> None:
    heavy = ("pysyncobj", "click", "rich", "pickle", "duckdb", "numpy", "cryptography", "raftpay.ledger.ledger")
    program = f"import raftpay.client, sys; print(sorted(set({heavy!r}) & set(sys.modules)))"

    loaded = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True, cwd=ROOT)

    assert loaded.stdout.strip() == "[]"
    assert len((ROOT / "raftpay" / "__init__.py").read_text().splitlines()) < 80


def test_every_room_has_a_floor(house: dict[str, Module]) -> None:
    assert {module.room for module in house.values()} - FLOORS.keys() == set()


def test_pickle_is_imported_nowhere(house: dict[str, Module]) -> None:
    users = [
        name for name, module in house.items() if any(used.split(".")[0] == "pickle" for _, used in module.imports)
    ]

    assert users == []


def test_only_wire_opens_tcp_connections(house: dict[str, Module]) -> None:
    opening = {"create_connection", "create_server", "start_server", "AF_INET", "getaddrinfo"}
    others = [
        f"{module.path}:{node.lineno}: {node.attr}"
        for module in house.values()
        # The gateway speaks HTTP, and is no part of a node.
        if module.room not in ("wire", "sim") and module.name != "raftpay.gateway.server"
        for node in module.nodes
        if isinstance(node, ast.Attribute) and node.attr in opening
    ]

    assert others == []
