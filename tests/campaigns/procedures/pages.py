"""Reads the commands of the manual. A section is named like a link to it, such as `operate/deploy.md#bootstrap`."""

import re
import textwrap

from tests.manual import BLOCK, ROOT


def section(link: str) -> str:
    """Return the text from a heading to the next one of any level."""
    page, _, anchor = link.partition("#")
    text = (ROOT / "docs" / page).read_text()
    # A comment in a code block looks like a heading.
    without_blocks = BLOCK.sub(lambda block: " " * len(block[0]), text)
    headings = list(re.finditer(r"^#+ (.*)$", without_blocks, re.MULTILINE))
    ends = [heading.start() for heading in headings[1:]] + [len(text)]
    for heading, end in zip(headings, ends, strict=True):
        if re.sub(r"[^\w\- ]", "", heading[1].lower()).replace(" ", "-") == anchor:
            return text[heading.end() : end]
    raise AssertionError(f"the manual has no section {link}")


def code(link: str, marker: str, *changes: tuple[str, str]) -> str:
    """Return the section's one code block that has `marker`, or else its one piece of code in a sentence that has it.

    Each change is a text and what replaces it, such as `("URL", target)`.
    """
    text = section(link)
    blocks = {textwrap.dedent(block) for *_, block in BLOCK.findall(text) if marker in block}
    spans = {" ".join(span.split()) for span in re.findall(r"`([^`]+)`", BLOCK.sub("", text))}
    matches = blocks or {span for span in spans if marker in span}
    assert len(matches) == 1, f"{link} has {len(matches)} pieces of code with {marker!r}, and the test needs one"
    (match,) = matches
    for old, new in changes:
        assert old in match, f"the code with {marker!r} in {link} no longer has {old!r}"
        match = match.replace(old, new)
    return match


def check_says(link: str, *phrases: str):
    """Fail unless the section still has these words. Use it for a step that the manual gives without a command."""
    text = " ".join(section(link).split())
    for phrase in phrases:
        assert phrase in text, f"{link} no longer says {phrase!r}"
