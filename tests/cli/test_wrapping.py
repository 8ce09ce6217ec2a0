"""A terminal of 80 columns never has to break a word or a command."""

import os
import pty
import termios
from contextlib import redirect_stderr

import pytest

from raftpay.local.timeline import ClusterEvent
from raftpay_cli.command import warn
from raftpay_cli.output import say
from raftpay_cli.root import print_error, run
from raftpay_cli.testing.local_timeline import _print_event

COMMAND = "`raftpay up --config cluster.toml --found`"
MESSAGE = f"{'an uncommitted entry ' * 3}then {COMMAND} {'and something afterwards ' * 4}ends."
END = "<end>"
PRINTERS = {
    "error": print_error,
    "warning": warn,
    "advice": say,
    "usage": lambda text: run([text]),
    "event": lambda text: _print_event(ClusterEvent(time_s=0.0, node="n1", kind="error", text=text), is_error=True),
}


@pytest.fixture(autouse=True)
def _plain_terminal(monkeypatch):
    monkeypatch.setenv("NO_COLOR", "1")


def on_terminal(show, text):
    terminal, inside = pty.openpty()
    termios.tcsetwinsize(inside, (24, 80))
    with open(inside, "w") as stream, redirect_stderr(stream):
        show(text)
        # Read up to a mark while this end is open, because macOS drops unread text when it is closed.
        print(END, end="", file=stream, flush=True)
        shown = b""
        while not shown.endswith(END.encode()):
            shown += os.read(terminal, 4096)
    os.close(terminal)
    return shown.decode().removesuffix(END)


@pytest.mark.parametrize("kind", PRINTERS)
def test_lines_end_between_words_on_a_terminal_and_stay_whole_elsewhere(kind, capsys):
    shown = on_terminal(PRINTERS[kind], MESSAGE)
    PRINTERS[kind](MESSAGE)

    assert max(len(line) for line in shown.splitlines() if COMMAND not in line) <= 80
    assert COMMAND in shown
    assert MESSAGE in " ".join(shown.split())
    assert MESSAGE in capsys.readouterr().err


@pytest.mark.parametrize(("show", "beginning"), [(say, "Start it: "), (print_error, "run this:\n  ")])
def test_a_long_command_stays_on_one_line(show, beginning):
    command = "raftpay recover plan " + "n1-old " * 20 + "."

    assert command in on_terminal(show, beginning + command)
