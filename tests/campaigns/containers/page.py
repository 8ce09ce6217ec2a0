"""Runs the commands of docs/operate/containers.md."""

import re
import subprocess
from functools import partial
from pathlib import Path

from tests import waiting

PAGE = Path(__file__).resolve().parents[3] / "docs/operate/containers.md"
DEADLINE_S = 600


def block(marker, *changes):
    """The one block of the page that has this marker. Each change is a text, and what replaces it."""
    blocks = re.findall(r"^```\w+\n(.*?)^```$", PAGE.read_text(), re.DOTALL | re.MULTILINE)
    found = [text for text in blocks if marker in text]
    assert len(found) == 1, f"{len(found)} blocks of {PAGE.name} have {marker!r}, and the test needs one"
    (text,) = found
    for old, new in changes:
        assert old in text, f"the block with {marker!r} no longer has {old!r}"
        text = text.replace(old, new)
    return text


def shell(folder, script, *, code=0, **options):
    """Run commands, and check the exit code. Returns their output, or their errors if they are meant to fail."""
    command = ["bash", "-e", "-o", "pipefail", "-c", script]
    ended = subprocess.run(command, cwd=folder, stdin=subprocess.DEVNULL, capture_output=True, text=True, **options)
    assert ended.returncode == code, f"{script}\nexited with {ended.returncode}:\n{ended.stdout}{ended.stderr}"
    return ended.stderr if code else ended.stdout


wait_until = partial(waiting.wait_until, deadline_s=DEADLINE_S, pause_s=1)
