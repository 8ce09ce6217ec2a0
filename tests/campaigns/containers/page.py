"""Runs the commands of docs/operate/containers.md."""

import re
import subprocess
from functools import partial

from tests import waiting
from tests.manual import ROOT, blocks

PAGE = ROOT / "docs/operate/containers.md"
SECRETS_PAGE = ROOT / "docs/operate/secrets.md"
DEADLINE_S = 600


def block(marker, *changes, page=PAGE):
    """The one block of the page that has this marker. Each change is a text, and what replaces it."""
    found = [text for text in blocks(page, "sh", "yaml") if marker in text]
    assert len(found) == 1, f"{len(found)} blocks of {page.name} have {marker!r}, and the test needs one"
    (text,) = found
    for old, new in changes:
        assert old in text, f"the block with {marker!r} no longer has {old!r}"
        text = text.replace(old, new)
    return text


def row(beginning, page=PAGE):
    """The pieces of code in the last cell of the one table row that begins so."""
    (line,) = (line for line in page.read_text().splitlines() if line.startswith(f"| {beginning}"))
    return [code.replace("\\|", "|") for code in re.findall(r"`([^`]+)`", line.rpartition(" | ")[2])]


def shell(folder, script, *, code=0, **options):
    """Run commands, and check the exit code. Returns their output, or their errors if they are meant to fail."""
    command = ["bash", "-e", "-o", "pipefail", "-c", script]
    ended = subprocess.run(command, cwd=folder, stdin=subprocess.DEVNULL, capture_output=True, text=True, **options)
    assert ended.returncode == code, f"{script}\nexited with {ended.returncode}:\n{ended.stdout}{ended.stderr}"
    return ended.stderr if code else ended.stdout


wait_until = partial(waiting.wait_until, deadline_s=DEADLINE_S, pause_s=1)
