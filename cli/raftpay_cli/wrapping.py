"""Wraps messages between words on a terminal, which would otherwise break a long line in the middle of a word.

Output to a pipe or a file is not wrapped.
"""

import os
import re
from typing import Final, TextIO

# A command in backticks counts as one word, so that it can be copied in one piece.
_SPACES_AND_WORD: Final = re.compile(r"( *)((?:`[^`]*`|[^ ])+)")


def wrapped_for(stream: TextIO, text: str, *, indent: int = 0) -> str:
    """Return the text as it should be printed to this stream. `indent` is the column of continuation lines."""
    try:
        width = os.get_terminal_size(stream.fileno()).columns
    except (OSError, ValueError):  # The stream is not a terminal.
        return text
    if not width:
        return text
    return "\n".join(_wrap_line(line, width, indent) for line in text.split("\n"))


def _wrap_line(line: str, width: int, indent: int) -> str:
    # Do not wrap an indented line, because it is a command to be copied, or a quotation from a file.
    if line.startswith(" "):
        return line
    rows = [""]
    for spaces, word in _SPACES_AND_WORD.findall(line):
        if not rows[-1] or len(rows[-1] + spaces + word) <= width:
            rows[-1] += spaces + word
        else:
            # Indent less if the word would not fit otherwise.
            rows.append(" " * min(indent, width - len(word)) + word)
    return "\n".join(rows)
