"""Breaks messages between words on a terminal, which would break them anywhere. Pipes and files get whole lines."""

import os
import re
from typing import Final, TextIO

# A command in backticks counts as one word, so that it can be copied in one piece.
_SPACES_AND_WORD: Final = re.compile(r"( *)((?:`[^`]*`|[^ ])+)")


def wrapped_for(stream: TextIO, text: str, *, indent: int = 0) -> str:
    """Return the text as it should be printed to this stream. `indent` is the column of continuation lines."""
    try:
        width = os.get_terminal_size(stream.fileno()).columns
    except (OSError, ValueError):
        return text
    if not width:
        return text
    return "\n".join(_wrapped(line, width, indent) for line in text.split("\n"))


def _wrapped(line: str, width: int, indent: int) -> str:
    # An indented line is a command, or quotes a file.
    if line.startswith(" "):
        return line
    rows = [""]
    for spaces, word in _SPACES_AND_WORD.findall(line):
        if not rows[-1] or len(rows[-1] + spaces + word) <= width:
            rows[-1] += spaces + word
        else:
            rows.append(" " * min(indent, width - len(word)) + word)
    return "\n".join(rows)
