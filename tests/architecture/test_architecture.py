"""The structure of the code: which package may import which, and how large functions may grow.

The layers are those of docs/internals/architecture.md.
"""

import ast
import gc
import re
import subprocess
import sys
import tomllib
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from raftpay.model import AccountFlag, TransferFlag, flags
from raftpay.support.native.sources import Sources
from tests.harness.printed_commands import unquoted_values

ROOT = Path(__file__).resolve().parents[2]
PACKAGES = {
    "raftpay": ROOT / "raftpay",
    "raftpay_lab": ROOT / "raftpay_lab",
    "raftpay_cli": ROOT / "cli" / "raftpay_cli",
}

# The packages and top-level modules of each layer, lowest first. "raftpay" is the package's own __init__.py.
LAYERS = [
    "support core recovery",  # Their own __init__.py files import nothing.
    "errors log addresses backoff futures times lease_clock paths shell indicators version",
    "atomic_file environment file_lock native",
    "wire config",
    "model",
    "money protocol",
    "ledger storage",
    "history",
    "raft client",
    "app",
    "health replica payment_files webhooks",
    "backup",
    "failover",
    "reconcile",
    "server",
    "analytics",
    "admin gateway relay raftpay",
    "local outbox",
    "raftpay_lab testing",
    "raftpay_cli pytest_plugin",
]
LAYER_OF = {package: number for number, packages in enumerate(LAYERS) for package in packages.split()}
# Packages that one package must not reach even indirectly, although they are in lower layers.
UNREACHABLE = {
    # These three carry bytes, and know nothing of what the bytes mean.
    "raft": {"ledger", "model"},
    "storage": {"ledger", "model"},
    "wire": {"ledger", "model"},
    "server": {"payment_files"},
    "gateway": {"server"},
}
# The two wings stand on these, and `model` imports only the others.
GROUND = {"model", "support", "config", "errors"}
# The callers' wing: what runs in an application, or is a client of the nodes. "raftpay" is the public interface.
CALLERS = {"raftpay", "client", "app", "health", "outbox", "gateway", "relay", "webhooks", "payment_files"}
# All that each folder may reach, directly or through other modules.
REACHABLE = {
    "support": {"support", "errors"},
    "model": {"model", "support", "errors"},
    "core": {"core", *GROUND},
    # A restore or a reconciliation is also a caller of the new cluster.
    "recovery": {"recovery", "core", "client", "app", *GROUND},
    **dict.fromkeys(sorted(CALLERS), CALLERS | GROUND),
}
# The subpackages of a package, lowest first.
SUBPACKAGES = {
    "ledger": ["tables", "rules", "snapshot", "query"],
    "history": ["parquet", "index"],
}
# The modules and subpackages of each layer of the client, lowest first.
CLIENT_LAYERS = [
    "log error_messages ids in_doubt ended_holds outcomes result_json",
    "arguments periods tracing",
    "datetimes request_json routing",
    "period_sums statement",
    "retries",
    "connections",
    "changes creation from_env",
    "transactions",
    "core",
    "methods",
    "async_client",
    "blocking record_client",
    "sync_client connection_reuse",
]
# The only packages that may import each outside library.
LIBRARY_USERS = {
    "pysyncobj": {"raft"},
    "prometheus_client": {"server"},
    "click": {"raftpay_cli"},
    "shlex": {"shell"},
    "pytest": {"pytest_plugin"},
    "rich": {"raftpay_cli"},
    "cryptography": {"admin", "backup", "relay"},
    "pyrage": {"backup"},
    "obstore": {"backup"},
    "crc32c": {"storage", "wire", "history", "raftpay_lab"},
    "duckdb": {"history", "analytics", "raftpay_lab"},  # A drill reads an export as its users do.
    "numpy": {"history", "analytics", "raftpay_lab"},
    "httptools": {"gateway"},
    "multidict": {"gateway"},
    "aiohttp": {"relay", "raftpay_lab"},  # A benchmark sends requests to a gateway.
    "nats": {"relay"},
    "sqlalchemy": {"outbox", "raftpay_lab"},
    "django": {"outbox"},
    "opentelemetry": {"client", "gateway", "outbox"},
}
# The ledger must be deterministic, so it may not wait, read a clock or draw random numbers.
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

# Both classes of each name are public, for example in the Python client and in the OpenAPI document. Django
# demands the name Migration. The outbox's model Entry is the word that its users know, and the log's is Raft's.
PUBLIC_TWICE = {"StatementLine", "Outbox", "Migration", "Entry"}
FUNCTION_LINES_MAX = 70
POSITIONAL_PARAMETERS_MAX = 5
FORBIDDEN_FILE_NAMES = {"utils.py", "helpers.py", "common.py", "base.py"}


@dataclass(frozen=True)
class Module:
    """A source file. `imports` has the line and name of each import anywhere in it, including submodules."""

    name: str
    path: Path
    text: str
    tree: ast.Module
    nodes: list[ast.AST]
    imports: tuple[tuple[int, str], ...]

    @property
    def folder(self) -> str:
        """The folder or module directly in raftpay/, or the name of another top-level package."""
        top, _, rest = self.name.partition(".")
        return rest.partition(".")[0] if top == "raftpay" and rest else top

    @property
    def package(self) -> str:
        """The same, except that the parts of the four grouping folders count by themselves."""
        part = "".join(self.name.split(".")[2:3])
        if self.folder == "model":
            return part if part in ("money", "protocol") else "model"
        return part if part and self.folder in ("core", "recovery", "support") else self.folder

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
def modules() -> dict[str, Module]:
    # The garbage collector would walk the growing syntax trees again and again.
    gc.disable()
    try:
        found = [
            read_module(package, folder, path)
            for package, folder in PACKAGES.items()
            for path in sorted(folder.rglob("*.py"))
        ]
        gc.freeze()
    finally:
        gc.enable()
    return {module.name: module for module in found}


def test_a_package_imports_only_from_lower_layers(modules: dict[str, Module]) -> None:
    wrong = [
        f"{module.path}:{line}: imports {name}"
        for module in modules.values()
        for line, name in module.imports
        if name != "raftpay" and name in modules and modules[name].package != module.package
        if LAYER_OF[modules[name].package] >= LAYER_OF[module.package]
    ]

    assert wrong == []


def reached_from(start: list[str], modules: dict[str, Module]) -> dict[str, str]:
    """Return each module that these import, directly or not, and one that imports it. Lazy imports count too."""
    waiting = [*start]
    importers = dict.fromkeys(waiting, "")
    while waiting:
        importer = waiting.pop()
        for _, name in modules[importer].imports:
            if name in modules and name not in importers:
                importers[name] = importer
                waiting.append(name)
    return importers


@pytest.mark.parametrize("folder", REACHABLE)
def test_the_two_wings_meet_only_in_the_model(modules: dict[str, Module], folder: str) -> None:
    importers = reached_from([name for name, module in modules.items() if module.folder == folder], modules)

    assert importers
    assert {name: by for name, by in importers.items() if modules[name].folder not in REACHABLE[folder]} == {}


@pytest.mark.parametrize("package", UNREACHABLE)
def test_a_package_does_not_reach_what_it_must_not_know(modules: dict[str, Module], package: str) -> None:
    importers = reached_from([name for name, module in modules.items() if module.package == package], modules)

    assert {name: by for name, by in importers.items() if modules[name].package in UNREACHABLE[package]} == {}


def test_one_class_name_has_one_meaning(modules: dict[str, Module]) -> None:
    places = defaultdict(list)
    for module in modules.values():
        for node in module.tree.body:
            if isinstance(node, ast.ClassDef) and not node.name.startswith("_"):
                places[node.name].append(module.name)

    assert {name for name, found in places.items() if len(found) > 1} == PUBLIC_TWICE


def flags_in(expression: ast.expr, bits: dict[str, int]) -> int | None:
    """Return the value of an expression that only combines flags, or None for any other."""
    match expression:
        case ast.Name(name):
            return bits.get(name)
        case ast.Attribute(ast.Name("TransferFlag"), name):
            return TransferFlag.__members__.get(name)
        case ast.Attribute(ast.Name("AccountFlag"), name):
            return AccountFlag.__members__.get(name)
        case ast.Call(ast.Name("int"), [inner]) | ast.Attribute(inner, "value"):
            return flags_in(inner, bits)
        case ast.BinOp(left, ast.BitOr(), right):
            first, second = flags_in(left, bits), flags_in(right, bits)
            return first | second if first and second else None
    return None


def test_each_flag_is_defined_once(modules: dict[str, Module]) -> None:
    bits = {name: value for name, value in vars(flags).items() if name.isupper()}
    defining = set()
    for module in modules.values():
        for statement in module.tree.body:
            match statement:
                case ast.AnnAssign(ast.Name(name), _, value) | ast.Assign([ast.Name(name)], value) if value:
                    is_number = re.fullmatch(r"[\d <]+", ast.unparse(value))
                    repeats_a_number = is_number and eval(ast.unparse(value)) == bits.get(name.lstrip("_"))
                    if repeats_a_number or flags_in(value, bits) in bits.values():
                        defining.add((module.name, name))

    assert defining == {(flags.__name__, name) for name in bits}


def test_the_compiled_code_defines_no_flag_of_its_own() -> None:
    sources = [*(ROOT / "raftpay").rglob("*.p[xy][dix]")]
    definition = re.compile(rf"\b({'|'.join(filter(str.isupper, vars(flags)))}) = \d")

    assert sources
    assert [path for path in sources if definition.search(path.read_text())] == []


def test_exactly_the_compiled_modules_are_held_to_an_older_syntax() -> None:
    patterns = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["ruff"]["per-file-target-version"]
    held = {
        ROOT / folder / f"{name}.py"
        for folder, _, names in (pattern.removesuffix(".py").rpartition("/") for pattern in patterns)
        for name in names.strip("{}").split(",")
    }

    assert held == {path for path in Sources(ROOT).modules.values() if path.suffix == ".py"}


@pytest.mark.parametrize("package", SUBPACKAGES)
def test_a_subpackage_imports_no_higher_subpackage(modules, package):
    parts = [f"raftpay.core.{package}.{part}." for part in SUBPACKAGES[package]]

    for place, part in enumerate(parts):
        used = {name for module in modules.values() if module.name.startswith(part) for _, name in module.imports}
        assert used
        assert [name for name in used if name.startswith(tuple(parts[place + 1 :]))] == []


def test_the_imports_of_the_client_run_one_way(modules: dict[str, Module]) -> None:
    layer_of = {part: number for number, parts in enumerate(CLIENT_LAYERS) for part in parts.split()}
    part_of = {name: name.split(".")[2] for name in modules if name.startswith("raftpay.client.")}

    assert set(part_of.values()) == layer_of.keys()
    assert [
        f"{modules[importer].path}:{line}: imports {name}"
        for importer, part in part_of.items()
        for line, name in modules[importer].imports
        if name in part_of and part_of[name] != part and layer_of[part_of[name]] >= layer_of[part]
    ] == []


def test_a_library_is_imported_only_by_the_packages_that_own_it(modules: dict[str, Module]) -> None:
    wrong = [
        f"{module.path}:{line}: {module.package} imports {name}"
        for module in modules.values()
        for line, name in module.imports
        if module.package not in LIBRARY_USERS.get(name.split(".")[0], {module.package})
    ]

    assert wrong == []


def test_the_ledger_is_pure(modules: dict[str, Module]) -> None:
    ledger = [module for module in modules.values() if module.package in ("ledger", "model")]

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


def test_no_modules_import_each_other_in_a_circle(modules: dict[str, Module]) -> None:
    graph = {name: {other for _, other in module.imports if other in modules} for name, module in modules.items()}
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


def test_only_raft_and_the_simulator_know_the_engine_and_its_rules(modules: dict[str, Module]) -> None:
    rules = {"engine", "rules", "driver", "handover", "leader_view", "reasons"}
    outsiders = [module for module in modules.values() if module.package not in ("raft", "raftpay_lab")]

    importers = [
        module.path
        for module in outsiders
        for _, other in module.imports
        if other.startswith("raftpay.core.raft.") and rules & {*other.split(".")} and "history_copies" not in other
    ]
    intruders = [module.path for module in outsiders if "raft._" in module.text]

    assert importers + intruders == []


def line_count(node: ast.stmt) -> int:
    return (node.end_lineno or node.lineno) - node.lineno + 1


def test_functions_fit_on_a_screen(modules: dict[str, Module]) -> None:
    """The docstring does not count, so that nobody leaves out an explanation to meet the limit."""
    too_long = []
    for module in modules.values():
        for node in module.functions:
            lines = line_count(node) - (line_count(node.body[0]) if ast.get_docstring(node) else 0)
            if lines > FUNCTION_LINES_MAX:
                too_long.append(f"{module.path}:{node.lineno}: {node.name} has {lines} lines")

    assert too_long == []


def test_functions_take_few_positional_parameters(modules: dict[str, Module]) -> None:
    too_many = []
    for module in modules.values():
        for node in module.functions:
            decorated = any("command" in ast.unparse(decorator) for decorator in node.decorator_list)
            positional = [a.arg for a in (*node.args.posonlyargs, *node.args.args) if a.arg not in ("self", "cls")]
            if len(positional) > POSITIONAL_PARAMETERS_MAX and not decorated:
                too_many.append(f"{module.path}:{node.lineno}: {node.name} takes {len(positional)}")

    assert too_many == []


def test_the_product_never_takes_an_error_for_a_missing_path(modules: dict[str, Module]) -> None:
    """These methods of pathlib do, so the product uses support/paths.py. Those of an `entry` of os.scandir raise."""
    calls = [
        f"{module.path}:{node.lineno}"
        for module in modules.values()
        # The build runs parts of `native` without the package.
        if module.package not in ("raftpay_lab", "native")
        for node in module.nodes
        if isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute) and not node.args
        if node.func.attr in ("exists", "is_file", "is_dir") and ast.unparse(node.func.value) != "entry"
    ]

    assert calls == []


def test_every_value_in_a_printed_command_is_quoted(modules: dict[str, Module]) -> None:
    """An f-string passes it through `shell_quote`, or gives a number a format such as `:d`."""
    unquoted = [
        f"{module.path}:{value.lineno}: {ast.unparse(value)}"
        for module in modules.values()
        # No shell reads what these two make: the files of systemd, and the input of a digest.
        if module.name not in ("raftpay.admin.site", "raftpay.core.history.columns")
        for value in unquoted_values(module.nodes)
    ]

    assert unquoted == []


def test_each_module_says_what_lives_in_it(modules: dict[str, Module]) -> None:
    silent = [module.path for module in modules.values() if module.text.strip() and not ast.get_docstring(module.tree)]
    nameless = [module.path for module in modules.values() if module.path.name in FORBIDDEN_FILE_NAMES]

    assert silent == []
    assert nameless == []


def test_importing_the_client_loads_nothing_heavy(processes) -> None:
    heavy = ("pysyncobj", "click", "rich", "pickle", "duckdb", "numpy", "cryptography")
    program = f"import raftpay.client, sys; print(sorted(set({heavy!r}) & set(sys.modules)))"

    loaded = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True, cwd=ROOT)

    assert loaded.stdout.strip() == "[]"


def test_importing_a_node_loads_no_part_that_must_be_configured(processes) -> None:
    optional = ("pyrage", "obstore", "duckdb", "prometheus_client")
    program = f"import raftpay.server.process, sys; print(sorted(set({optional!r}) & set(sys.modules)))"

    assert subprocess.check_output([sys.executable, "-c", program], text=True, cwd=ROOT).strip() == "[]"


def test_every_package_has_a_layer(modules: dict[str, Module]) -> None:
    assert {module.package for module in modules.values()} - LAYER_OF.keys() == set()


def test_no_conditional_expression_is_nested(modules: dict[str, Module]) -> None:
    nested = [
        f"{module.path}:{inner.lineno}"
        for module in modules.values()
        for outer in module.nodes
        if isinstance(outer, ast.IfExp)
        for inner in ast.walk(outer)
        if isinstance(inner, ast.IfExp) and inner is not outer
    ]

    assert nested == []


def test_pickle_is_imported_nowhere(modules: dict[str, Module]) -> None:
    users = [
        name for name, module in modules.items() if any(used.split(".")[0] == "pickle" for _, used in module.imports)
    ]

    assert users == []


def test_only_wire_opens_tcp_connections(modules: dict[str, Module]) -> None:
    opening = {"create_connection", "create_server", "start_server", "AF_INET", "getaddrinfo"}
    others = [
        f"{module.path}:{node.lineno}: {node.attr}"
        for module in modules.values()
        # The gateway speaks HTTP, and is no part of a node.
        if module.package != "wire" and not module.name.startswith(("raftpay_lab.sim.", "raftpay.gateway.server"))
        for node in module.nodes
        if isinstance(node, ast.Attribute) and node.attr in opening
    ]

    assert others == []


def test_no_file_imports_from_a_test_module() -> None:
    """Code that tests share belongs in a module that is named for its job."""
    forbidden = re.compile(r"\btests(\.\w+)*(\.| import (\([^)]*|.*)\b)test_\w+")
    paths = [path for folder in ("tests", "tools", "bench") for path in (ROOT / folder).rglob("*.py")]

    assert Path(__file__).resolve() in paths
    assert [f"{path}: {found[0]}" for path in paths if (found := forbidden.search(path.read_text()))] == []
