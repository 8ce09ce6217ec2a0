"""The documentation is true: its links resolve, its commands exist, and its reference is up to date.

A `py` block is a fragment, which only has to compile. Words in capitals and `…` are placeholders in a command line.
test_tutorials.py runs the examples.
"""

import ast
import json
import pkgutil
import re
import shlex
import tomllib
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import click
import pytest

from raftpay import config
from raftpay.health.conditions import CONDITIONS, RUNBOOK
from raftpay.model.types import AUDIT_ACCOUNT
from raftpay.relay import endpoints
from raftpay_cli.command import DefaultCommandGroup
from raftpay_cli.root import root
from tests.docs.manual import PAGES, ROOT, anchor_of, anchors, blocks, make_targets, prose
from tools.reference.cli import ENVIRONMENT
from tools.reference.pages import GENERATED_FILES, generated

SOURCES: Final = [
    *(
        path
        for folder in ("raftpay", "raftpay_lab", "cli", "bench")
        for path in (ROOT / folder).rglob("*")
        if path.suffix in {".py", ".pyx", ".pxd", ".sh", ".service", ".html", ".js", ".toml", ".yaml"}
    ),
    *(path for path in (ROOT / "deploy").rglob("*") if path.is_file()),
    ROOT / "cluster.example.toml",
]
# The alerts of 0.14.0 link to these, besides the headings of health conditions.
RELEASED_LINKS: Final = [
    "docs/runbook.md#a-log-entry-cannot-be-applied",
    "docs/runbook.md#a-quota-is-full",
    "docs/runbook.md#disks-are-full",
    "docs/runbook.md#ledger_closed-ledger_unopened-and-writes_not_admitted",
    "docs/runbook.md#no_quorum",
    "docs/runbook.md#payments_refused",
    "docs/runbook.md#takeover_unfinished",
    "docs/runbook.md#the-log-has-forked",
]
# A message may name a section by its title.
RUNBOOK_TITLE: Final = re.compile(r'"([^"]+)" in the runbook|runbook says under "([^"]+)"')
# `raftpay` as a command: first on its line, or after a prompt, sudo, a variable, `--`, `&&` and the like.
CALL: Final = re.compile(
    r"(?:^ *|[$;|&] |\$\(|-- |/bin/|sudo |-u \w+ |\bdo |=\S+ )raftpay ((?:[a-z]|--).*)", re.MULTILINE
)


def name_of(page: Path) -> str:
    return str(page.relative_to(ROOT))


def inline_code(page: Path) -> list[str]:
    return [" ".join(code.replace("\\|", "|").split()) for code in re.findall(r"`([^`]+)`", prose(page))]


def links(page: Path) -> list[str]:
    return [link for link in re.findall(r"\]\(([^)\s]+)\)", prose(page)) if "://" not in link]


def linked_pages(page: Path) -> set[Path]:
    return {(page.parent / link.partition("#")[0]).resolve() for link in links(page)}


def resolves(link: str, folder: Path, here: Path) -> bool:
    path, _, anchor = link.partition("#")
    target = folder / path if path else here
    return target.exists() and (not anchor or anchor in anchors(target))


each_page: Final = pytest.mark.parametrize("page", PAGES, ids=name_of)


@pytest.mark.parametrize("page", GENERATED_FILES, ids=name_of)
def test_a_generated_page_is_up_to_date(page: Path) -> None:
    is_current = page.read_text() == generated(page)

    assert is_current, "run `make reference`"


def test_every_name_of_the_python_reference_imports_from_where_it_says() -> None:
    names = []
    for section in prose(ROOT / "docs/reference/python.md").split("\n## ")[1:]:
        title = section.partition("\n")[0]
        module = title if "." in title else "raftpay.local.cluster" if "pytest" in title else "raftpay"
        names += [f"{module}.{name}" for name in re.findall(r"^### (.+)$", section, re.MULTILINE)]

    assert "raftpay.testing.GatewayServer" in names
    assert all(map(pkgutil.resolve_name, names))


def test_the_headline_figures_are_those_of_the_performance_page() -> None:
    readme = (ROOT / "README.md").read_text()
    rows = re.findall(r"(?:\| [\d,]+ ){3}\|", readme)
    ratios = re.findall(r"(?<![\d.])\d\.\d(?= times| to \d)", readme)
    page = " ".join((ROOT / "docs/reference/performance.md").read_text().split())

    assert rows
    assert [figure for figure in [*rows, *ratios] if figure not in page] == []


def test_the_reference_names_every_variable_that_a_command_reads() -> None:
    read = {name for path in SOURCES for name in re.findall(r'"(RAFTPAY_[A-Z_]+)"', path.read_text())}

    # The drill of faults sets this one for its own nodes.
    # RAFTPAY_OUTBOX is a setting of Django.
    assert read - {"RAFTPAY_DRILL_CLOCKS", "RAFTPAY_OUTBOX"} == {
        name for name in ENVIRONMENT if name.startswith("RAFTPAY_")
    }


@each_page
def test_the_links_of_a_page_resolve(page: Path) -> None:
    assert [link for link in links(page) if not resolves(link, page.parent, page)] == []


def test_the_table_of_contents_lists_every_page() -> None:
    contents = ROOT / "docs/README.md"
    pages = {page for page in PAGES if contents.parent in page.parents}

    assert pages - linked_pages(contents) == {contents}


def test_the_sections_that_released_alerts_name_stay_in_place() -> None:
    assert [link for link in RELEASED_LINKS if not resolves(link, ROOT, ROOT)] == []


def links_in_source(path: Path) -> set[str]:
    text = path.read_text()
    if path.suffix == ".py" and re.search(r"runbook|docs/", text):
        # The parser joins the parts of a message that spans several lines. Comments are only in the text.
        strings = [node.value for node in ast.walk(ast.parse(text)) if isinstance(node, ast.Constant)]
        comments = re.findall(r"# (.*)", text)
        text = " ".join(" ".join(part for part in [*comments, *strings] if isinstance(part, str)).split())
    titles = map("".join, RUNBOOK_TITLE.findall(text))
    links = re.findall(r"docs/[\w/-]+\.md(?:#[\w-]+)?", text)
    return {*links, *(f"docs/runbook.md#{anchor_of(title)}" for title in titles)}


def test_every_page_and_section_that_the_source_names_exists() -> None:
    paths = [*SOURCES, *(ROOT / "examples").rglob("*.py"), *(ROOT / "tools").rglob("*.py")]
    named = {(link, name_of(path)) for path in paths for link in links_in_source(path)}
    named |= {(f"{RUNBOOK}#{row.runbook_anchor}", name) for name, row in CONDITIONS.items() if row.runbook_anchor}

    assert named
    assert [(place, link) for link, place in named if not resolves(link, ROOT, ROOT)] == []


@each_page
def test_the_files_modules_and_make_targets_that_a_page_names_exist(page: Path) -> None:
    code = "\n".join([*inline_code(page), *blocks(page, "sh", "")])
    targets = make_targets()
    files = re.findall(r"^[\w/]+/\w+\.pyx?\b", code, re.MULTILINE)
    modules = [name.replace(".", "/") for name in re.findall(r"python3? -m ((?:bench|tests|tools)[\w.]*)", code)]

    assert [name for name in re.findall(r"^make ([a-z-]+)", code, re.MULTILINE) if name not in targets] == []
    assert [name for name in files if not (ROOT / name).exists() and not (ROOT / "raftpay" / name).exists()] == []
    assert [name for name in modules if not (ROOT / f"{name}.py").exists() and not (ROOT / name).is_dir()] == []


def words_of(line: str) -> Iterator[str]:
    """The arguments of the first command on a line, without the brackets around optional ones."""
    lexer = shlex.shlex(line, posix=True, punctuation_chars=True)
    lexer.whitespace_split = True
    for word in lexer:
        if word and set(word) <= set(lexer.punctuation_chars):
            return
        yield word.strip("[]")


def check_call(line: str, *, is_whole: bool) -> None:
    """Raises UsageError unless the command line parses. is_whole: nothing that is required may be left out."""
    words = [word for word in words_of(re.sub(r"(?<=\w)\|\w[\w|]*| 2(?=>)", "", line)) if word != "--help"]
    is_whole = is_whole and not {"…", "..."} & set(words) and "--help" not in line
    context = click.Context(root)
    while True:
        command = context.command
        if isinstance(command, DefaultCommandGroup) and words and words[0] not in command.commands:
            words.insert(0, command.default_command)
        try:
            given, words, _ = command.make_parser(context).parse_args(words)
        except click.BadOptionUsage as error:
            # A sentence may name an option without its value.
            if is_whole or error.option_name != line.split()[-1]:
                raise
            return
        if not isinstance(command, click.Group) or not words or not words[0].islower():
            break
        _, inner, words = command.resolve_command(context, words)
        context = click.Context(inner, parent=context)
    if set(words) - {"…", "..."} and not isinstance(command, click.Group):
        raise click.UsageError(f"unexpected arguments {words}")
    for parameter in command.params:
        value = given.get(parameter.name)
        if is_whole and parameter.required and not (isinstance(value, str | list | tuple) and value):
            raise click.MissingParameter(param=parameter)
        if isinstance(parameter.type, click.Choice) and isinstance(value, str) and re.fullmatch(r"[a-z\d]+", value):
            parameter.type.convert(value, parameter, context)


@each_page
def test_the_command_lines_of_a_page_parse(page: Path) -> None:
    in_blocks = CALL.findall("\n".join(blocks(page, "sh", "bash", "console", "")).replace("\\\n", " "))
    inline = CALL.findall("\n".join(code for code in inline_code(page) if code != AUDIT_ACCOUNT))
    wrong = []

    for line in [*in_blocks, *inline]:
        try:
            check_call(line, is_whole=line in in_blocks)
        except click.UsageError as error:
            wrong.append(f"raftpay {line}: {error.format_message()}")

    assert wrong == []


@pytest.mark.parametrize(
    "line", ["stauts", "account lst", "status --wach", "status n1", "up --nodes 4", "node run", "transfer a b --id"]
)
def test_a_wrong_command_line_would_be_noticed(line: str) -> None:
    with pytest.raises(click.UsageError):
        check_call(line, is_whole=True)


@pytest.mark.parametrize("page", [page for page in PAGES if blocks(page, "toml")], ids=name_of)
def test_the_toml_of_a_page_is_part_of_a_valid_cluster_file(page: Path) -> None:
    for block in blocks(page, "toml"):
        shown = tomllib.loads(block)
        if shown.keys() & {"webhook", "nats"}:
            assert endpoints.parse(block, page).by_name
            continue
        nodes = shown.pop("nodes", {})
        zone = shown.get("cluster", {}).get("leader_zone", "here")
        nodes |= {f"other-{number}": {"zone": zone} for number in range(len(nodes), 3)}
        tables = {"tls": {}, **shown, "cluster": {"id": "pay", **shown.get("cluster", {})}}
        for name, node in nodes.items():
            tables[f"nodes.{name}"] = {"peer": f"{name}:7101", "client": f"{name}:7201", "data": name, **node}
        text = "".join(
            f"[{name}]\n" + "".join(f"{key} = {json.dumps(value)}\n" for key, value in table.items())
            for name, table in tables.items()
        )

        assert config.parse(text, page).nodes.keys() == nodes.keys()


@pytest.mark.parametrize("page", [page for page in PAGES if blocks(page, "py")], ids=name_of)
def test_the_fragments_of_a_page_compile(page: Path) -> None:
    for block in blocks(page, "py"):
        assert compile(block, name_of(page), "exec", flags=ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)


@pytest.mark.parametrize("page", [page for page in PAGES if blocks(page, "sh")], ids=name_of)
def test_the_commands_of_a_page_mean_the_same_in_zsh(page: Path) -> None:
    commands = "\n".join(blocks(page, "sh"))
    expanded = re.sub(r"""("[^"]*")|'[^']*'""", r"\1", commands)
    unquoted = re.sub(r'"[^"]*"', "", expanded)

    assert not re.findall(r"\$\w+(?::[a-zA-Z&]|\[)", expanded), "zsh reads a modifier or an index: write ${name}"
    assert not re.findall(r"\w[?[]\w", re.sub(r"#.*", "", unquoted)), "zsh stops at a pattern without a match: quote it"
    if re.search(r"(^|\s)#", unquoted):
        assert "`setopt interactive_comments`" in prose(page), "an interactive zsh takes a comment for arguments"
