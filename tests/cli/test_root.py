"""The root of the command line: global options, exit codes, one message for each error, and quick help."""

import json
import re
import subprocess
import sys
import tomllib
from pathlib import Path

import click
import pytest
from click.testing import CliRunner

from raftpay import errors
from raftpay_cli.command import SUBJECT_OPTIONS
from raftpay_cli.exits import MEANINGS, ExitCode, exit_code_of
from raftpay_cli.root import root
from tests.cli.command_tree import all_commands, raftpay

ROOT = Path(__file__).resolve().parents[2]

GOOD_TOML = """
[cluster]
id = "test"
[nodes.n1]
peer = "127.0.0.1:7101"
client = "127.0.0.1:7201"
data = "n1"
[nodes.n2]
peer = "127.0.0.1:7102"
client = "127.0.0.1:7202"
data = "n2"
[nodes.n3]
peer = "127.0.0.1:7103"
client = "127.0.0.1:7203"
data = "n3"
"""


@pytest.fixture(autouse=True)
def empty_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("RAFTPAY_CONFIG", raising=False)
    return tmp_path


@pytest.mark.parametrize(
    ("error", "code"),
    [
        (errors.ConfigError("x"), ExitCode.USAGE),
        (errors.Rejected("x"), ExitCode.REFUSED),
        (errors.NotCommitted("x"), ExitCode.NOT_COMMITTED),
        (errors.OutcomeUnknown("x"), ExitCode.OUTCOME_UNKNOWN),
        (errors.LocalClusterError("x"), ExitCode.NODE_FAILED),
        (errors.CorruptionError("x"), ExitCode.NODE_FAILED),
        (errors.EngineStoppedError("x"), ExitCode.NODE_FAILED),
    ],
    ids=lambda value: type(value).__name__ if isinstance(value, Exception) else str(value),
)
def test_each_error_has_its_exit_code(error: errors.RaftpayError, code: ExitCode) -> None:
    assert exit_code_of(error) is code


def test_help_groups_the_commands() -> None:
    sections = dict(re.findall(r"^(\w+):\n((?:  .*\n)+)", raftpay("--help").stdout, re.MULTILINE))

    for title, name in {"Payments": "pay", "Cluster": "found", "Recovery": "restore", "Testing": "sim"}.items():
        assert f"  {name} " in sections[title]


def test_help_lists_the_exit_codes() -> None:
    help_text = " ".join(raftpay("--help").stdout.split())

    for code in ExitCode:
        assert f"{int(code)} {MEANINGS[code]}" in help_text


@pytest.mark.parametrize("words", all_commands(), ids=" ".join)
def test_every_command_explains_itself_and_takes_the_global_options(words: tuple[str, ...]) -> None:
    shown = raftpay(*words, "--help")

    assert shown.exit_code == ExitCode.OK
    assert all(option in shown.stdout for option in ("--config", "--address", "--deadline", "--json"))


def test_help_loads_no_command_and_no_table_library(processes) -> None:
    program = (
        "import sys, click.testing; from raftpay_cli.root import root;"
        "click.testing.CliRunner().invoke(root, ['--help']);"
        "print(sorted({'rich', 'msgspec', 'pysyncobj', 'raftpay.client', 'raftpay_cli.cluster.up'} & set(sys.modules)))"
    )

    loaded = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)

    assert loaded.stdout.strip() == "[]"


def test_commands_that_only_talk_to_nodes_need_no_server(processes) -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    of_server = [re.match(r"\w+", line)[0] for line in project["optional-dependencies"]["server"]]
    program = (
        f"import sys; sys.modules |= dict.fromkeys({of_server}); from raftpay_cli.root import COMMANDS, run;"
        "print([name for name in sorted(COMMANDS) if run([name, '--help'])], file=sys.stderr);"
        "run(['node', 'run', '--name', 'n1'])"
    )

    ended = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)

    *refused, needing, node_run = ended.stderr.splitlines()
    expected = [
        "demo",
        "sql",
        "export",
        "backup",
        "restore",
        "recover",
        "reconcile",
        "drill",
        "up",
        "down",
        "init",
        "cert",
        "sim",
        "serve",
        "relay",
    ]
    assert (needing, len(refused)) == (str(sorted(expected)), len(expected))
    assert all("pip install '.[server]'" in line for line in [*refused, node_run])


def test_a_missing_part_of_python_is_not_blamed_on_the_server_extra(processes) -> None:
    program = "import sys, raftpay_cli; sys.modules['_ssl'] = None; sys.exit(raftpay_cli.main())"

    ended = subprocess.run([sys.executable, "-c", program, "cert", "--help"], capture_output=True, text=True)

    assert ended.returncode == 2
    assert "needs the module _ssl, but this Python was built without it" in ended.stderr


def test_an_unknown_command_names_the_one_that_was_meant() -> None:
    refused = raftpay("stauts")

    assert refused.exit_code == ExitCode.USAGE
    assert "stauts" in refused.stderr
    assert "status" in refused.stderr


@pytest.mark.parametrize(
    ("words", "said"),
    [
        (["status", "--colour"], "--colour"),
        (["--deadline", "0", "status"], "--deadline"),
        (["--deadline", "soon", "status"], "--deadline"),
        (["up", "--nodes", "4"], "--nodes"),
        (["up", "--base-port", "70000"], "--base-port"),
        (["node", "run"], "--name"),
        (["account", "create", "alice"], "CURRENCY"),
        (["account", "create", "alice", "EUR", "--code", "65536"], "--code"),
        (["history", "alice", "--from", "yesterday"], "yesterday"),
        (["--address", "localhost", "status"], "HOST:PORT"),
        (["--address", "127.0.0.1:0", "status"], "HOST:PORT"),
        (["--address", "127.0.0.1:99999", "status"], "HOST:PORT"),
        (["--json", "status", "--watch", "--address", "127.0.0.1:1"], "--watch"),
    ],
    ids=lambda value: " ".join(value) if isinstance(value, list) else "",
)
def test_a_wrong_word_is_named_and_nothing_is_done(words: list[str], said: str) -> None:
    refused = raftpay(*words)

    assert refused.exit_code == ExitCode.USAGE
    assert said in refused.stderr
    assert refused.stdout == ""
    assert list(Path.cwd().iterdir()) == []


def test_without_a_cluster_the_message_says_how_to_name_one() -> None:
    refused = raftpay("status")

    assert refused.exit_code == ExitCode.USAGE
    assert "--config" in refused.stderr
    assert "--address" in refused.stderr
    assert "raftpay up" in refused.stderr


def test_a_missing_file_is_named() -> None:
    refused = raftpay("--config", "nowhere.toml", "status")

    assert refused.exit_code == ExitCode.USAGE
    assert "nowhere.toml" in refused.stderr


def test_an_unknown_key_of_the_file_is_named_with_the_nearest_one(empty_directory: Path) -> None:
    (empty_directory / "cluster.toml").write_text(GOOD_TOML + "[raft]\nheartbeet_s = 0.1\n")

    refused = raftpay("status")

    assert refused.exit_code == ExitCode.USAGE
    assert "heartbeet_s" in refused.stderr
    assert "heartbeat_s" in refused.stderr


def test_a_node_that_the_file_does_not_have_is_named_with_those_it_has(empty_directory: Path) -> None:
    (empty_directory / "cluster.toml").write_text(GOOD_TOML)

    refused = raftpay("node", "run", "--name", "n9")

    assert refused.exit_code == ExitCode.USAGE
    assert "n9" in refused.stderr
    assert "n1, n2, n3" in refused.stderr


def test_the_environment_names_the_file_and_the_option_wins(
    empty_directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (empty_directory / "one.toml").write_text("one")
    (empty_directory / "two.toml").write_text("two")
    monkeypatch.setenv("RAFTPAY_CONFIG", "one.toml")

    by_environment = raftpay("status")
    by_option = raftpay("status", "--config", "two.toml")
    by_option_before = raftpay("--config", "two.toml", "status")

    assert "one.toml" in by_environment.stderr
    assert "two.toml" in by_option.stderr
    assert "two.toml" in by_option_before.stderr


@pytest.mark.parametrize("words", [["--json", "status"], ["status", "--json"]], ids=" ".join)
def test_global_options_stand_before_or_after_the_command(words: list[str], empty_directory: Path) -> None:
    (empty_directory / "cluster.toml").write_text(GOOD_TOML.replace(":72", ":1"))

    shown = raftpay(*words, "--deadline", "0.5")

    assert shown.exit_code == ExitCode.NODE_FAILED
    value = json.loads(shown.stdout)
    assert value["leader"] is None
    assert [(node["name"], node["is_up"]) for node in value["nodes"]] == [("n1", False), ("n2", False), ("n3", False)]


def test_what_is_piped_has_no_colours(processes, empty_directory: Path) -> None:
    (empty_directory / "cluster.toml").write_text(GOOD_TOML.replace(":72", ":1"))

    piped = subprocess.run([sys.executable, "-m", "raftpay_cli", "status"], capture_output=True, text=True, check=False)

    assert piped.returncode == ExitCode.NODE_FAILED
    assert "no leader" in piped.stdout
    assert "\x1b" not in piped.stdout + piped.stderr


def test_a_reader_that_goes_away_is_no_error(processes, empty_directory: Path) -> None:
    (empty_directory / "cluster.toml").write_text(GOOD_TOML.replace(":72", ":1"))
    program = f"{sys.executable} -m raftpay_cli status | true; exit ${{PIPESTATUS[0]}}"

    ended = subprocess.run(["bash", "-c", program], capture_output=True, text=True, check=False)

    assert "Traceback" not in ended.stderr
    assert "BrokenPipe" not in ended.stderr


@pytest.mark.parametrize(
    ("line", "warning"),
    [
        ("pay f.csv --check --decimal , --decimal=.", "--decimal was given more than once"),
        ("--deadline 1 pay f.csv --check --deadline 2", "--deadline was given more than once"),
        ("--address x sample out --payments 1 --address y", "--address was given both before and after"),
        ("pay f.csv --check --exponent BTC=2 --exponent BTC=8", "--exponent gives BTC both 2 and 8"),
        ("--json pay f.csv --json --check --batch 5 --batch 5 --own-currency AA --own-currency BB", ""),
    ],
)
def test_a_setting_can_be_overridden_but_not_silently(line: str, warning: str) -> None:
    Path("f.csv").write_text("debit_account,credit_account,amount,currency\na,b,1.50,EUR\n")

    done = raftpay(*line.split())

    warnings = done.stderr.count("Warning:") - done.stderr.count("--address had no effect")
    assert (done.exit_code, warnings) == (0, bool(warning))
    assert warning in done.stderr


@pytest.mark.parametrize("line", ["transfer --void a --void b", "transaction load --line a --line=b"])
def test_a_command_that_would_do_only_one_of_two_things_does_nothing(line: str) -> None:
    done = raftpay(*line.split())

    assert (done.exit_code, "more than once with different values, but takes one" in done.stderr) == (2, True)


def test_no_option_of_any_command_takes_the_next_option_for_its_value() -> None:
    tried = 0
    for words in [(), *all_commands()]:
        command = root
        for name in words:
            command = command.get_command(click.Context(root), name)
        for option in command.params:
            if isinstance(option, click.Option) and not option.is_flag and not option._flag_needs_value:
                with pytest.raises(click.UsageError, match=f"{option.opts[0]} lacks a value before --json"):
                    command.make_context("raftpay", [option.opts[0], *["x"] * (option.nargs - 1), "--json"])
                tried += 1
    assert tried > 500


@pytest.mark.parametrize(
    "line",
    [
        "transfer a b 1.00 --id t --reference --pending",
        "transfer a b 1.00 --id t --reference --pendign",
        "transfer a b 1.00 --reference --id=t",
        "transfer a b 1.00 --id t --reference -h",
        "pay wages.csv --run --check",
        "--certificate --json status",
        "relay --config --json status",
    ],
)
def test_an_unset_variable_before_an_option_stops_the_command(line: str) -> None:
    done = raftpay(*line.split())

    assert (done.exit_code, "as if a variable were not set" in done.stderr) == (2, True)


@pytest.mark.parametrize("words", [["--reference=--pending"], ["--reference", "-- paid --"], ["--reference", "-5"]])
def test_a_value_may_still_begin_with_a_dash(words: list[str]) -> None:
    create = root.get_command(click.Context(root), "transfer").commands["create"]

    given = create.make_context("raftpay", list(words)).params

    assert (given["reference"], given["pending"]) == (words[-1].removeprefix("--reference="), False)


def test_the_options_that_must_not_be_repeated_exist() -> None:
    for path, flags in SUBJECT_OPTIONS.items():
        command = root
        for name in path.split():
            command = command.get_command(click.Context(root), name)
        assert set(flags) <= {each.opts[0] for each in command.params if not each.multiple}, path


@pytest.mark.parametrize("content", [b"", b"\xef\xbb\xbf \r\n\n"])
@pytest.mark.parametrize(
    "line",
    ["transaction load f", "transaction load --line=", "account load f --check"],
)
def test_an_empty_input_is_refused(line: str, content: bytes) -> None:
    Path("f").write_bytes(content)

    done = raftpay(*line.split())

    assert (done.exit_code, "is empty" in done.stderr) == (2, True)


def test_an_empty_profile_means_the_defaults_with_a_warning() -> None:
    Path("empty.toml").touch()
    Path("f.csv").write_text("debit_account,credit_account,amount,currency\na,b,1.50,EUR\n")

    done = raftpay("pay", "f.csv", "--check", "--profile", "empty.toml")

    assert (done.exit_code, "empty.toml changes no setting" in done.stderr) == (0, True)


def test_a_wrapper_can_override_where_an_export_goes(capsys: pytest.CaptureFixture[str]) -> None:
    parent = click.Context(root, info_name="raftpay")

    context = root.get_command(parent, "export").make_context("export", ["--to", "a", "--to", "b"], parent)

    assert "b" in map(str, context.params.values())
    assert "Only the last one is used" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("words", "offered"),
    [
        ("raftpay lo", "plain,local\n"),
        ("raftpay access a", "plain,add\n"),
        ("raftpay nothing x", ""),
        ("raftpay relay shop", "file,shop\n"),
    ],
)
def test_the_shell_completes_a_word(words: str, offered: str) -> None:
    environment = {"_RAFTPAY_COMPLETE": "bash_complete", "COMP_WORDS": words, "COMP_CWORD": str(words.count(" "))}

    result = CliRunner().invoke(root, env=environment)

    assert (result.exit_code, result.stdout.lstrip(), result.stderr) == (0, offered, "")


def test_a_word_that_people_try_leads_to_the_command_for_it() -> None:
    assert "did you mean 'access'?" in raftpay("token").stderr


@pytest.mark.parametrize(
    ("words", "said"),
    [(["node", "run", "--name=n1", "--config=absent.toml"], "cannot be read"), (["serve", "--workers=x"], "--workers")],
)
def test_the_error_that_ends_a_json_log_is_json(words: list[str], said: str) -> None:
    ended = raftpay(*words, "--log-format=json")

    line = json.loads(ended.stderr)
    assert (ended.exit_code, line["level"]) == (ExitCode.USAGE, "CRITICAL")
    assert said in line["message"]
