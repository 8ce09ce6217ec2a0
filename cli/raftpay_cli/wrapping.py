"""Wraps messages between words on a terminal, which would otherwise break a long line in the middle of a word.

Output to a pipe or a file is not wrapped.
"""

import os
import re
import textwrap
from typing import Final, TextIO

_COMMAND: Final = re.compile(r"`[^`]*`")


def wrapped_for(stream: TextIO, text: str, *, indent: int = 0) -> str:
    """Return the text as it should be printed to this stream. `indent` is the column of continuation lines."""
    try:
        width = os.get_terminal_size(stream.fileno()).columns
    except OSError, ValueError:  # The stream is not a terminal.
        return text
    if not width:
        return text
    return "\n".join(_wrap_line(line, width, indent) for line in text.split("\n"))


def _wrap_line(line: str, width: int, indent: int) -> str:
    # Do not wrap an indented line, because it is a command to be copied, or a quotation from a file.
    if line.startswith(" "):
        return line
    # A command in backticks counts as one word. Pasted with a line break in it, its first half would run alone.
    line = _COMMAND.sub(lambda command: command[0].replace(" ", "\0"), line)
    filled = textwrap.fill(line, width, subsequent_indent=" " * indent, break_long_words=False, break_on_hyphens=False)
    return filled.replace("\0", " ")
