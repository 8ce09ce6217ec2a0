"""Reads the prose, anchors and code blocks of the manual's pages."""

import re
import textwrap
from functools import cache
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).resolve().parent.parent
BLOCK: Final = re.compile(r"^ *```(\w*)\n(.*?)^ *```$", re.DOTALL | re.MULTILINE)


def blocks(page: Path, *languages: str) -> list[str]:
    return [textwrap.dedent(text) for language, text in BLOCK.findall(page.read_text()) if language in languages]


@cache
def prose(page: Path) -> str:
    return BLOCK.sub("", page.read_text())


@cache
def anchors(page: Path) -> set[str]:
    """As GitHub makes them of the headings, and those that are written out."""
    written = set(re.findall(r'<a id="([\w-]+)">', prose(page)))
    headings = re.findall(r"^#+ (.*)$", prose(page), re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings} | written


def make_targets() -> list[str]:
    """Return the targets of the Makefile, and of the files that it includes."""
    text = (ROOT / "Makefile").read_text()
    (included,) = re.findall(r"^include (.*)", text, re.MULTILINE)
    text += "".join((ROOT / name).read_text() for name in included.split())
    return re.findall(r"^([a-z-]+):", text, re.MULTILINE)
