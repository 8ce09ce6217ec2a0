"""stdout and stderr that never fail a command or change its exit code.

A full disk, a reader that went away, a closed stream or an ASCII terminal raise nothing. A problem with stdout is
remembered, and root.py checks it once the command has ended. Light on purpose: even `raftpay --help` uses this.
"""

import errno
import io
import mmap
import os
import select
import stat
import sys
import unicodedata
from contextlib import suppress
from typing import TYPE_CHECKING, Final, TextIO

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer

_STDOUT: Final = 1
_STDERR: Final = 2
# Control and format characters and line separators: they move the cursor, change the writing direction or are
# invisible.
_ESCAPED_CATEGORIES: Final = frozenset({"Cc", "Cf", "Cs", "Zl", "Zp"})
# Format characters that are part of words in some languages.
_JOINERS: Final = frozenset("\u200c\u200d")


class _Stream(io.FileIO):
    """A standard stream. Its first failure is kept in `problem`, and what cannot be written is dropped."""

    def __init__(self, number: int) -> None:
        super().__init__(number, "wb", closefd=False)
        self.problem: OSError | None = None

    def write(self, data: "ReadableBuffer", /) -> int:
        size = len(memoryview(data).cast("B"))
        # An interrupted answer should at least be a prefix of the whole. A log continues as soon as there is room
        # again.
        if self.problem is not None and self.fileno() == _STDOUT:
            return size
        try:
            # None: somebody else has made the terminal or pipe non-blocking, and it is full.
            while (written := super().write(data)) is None:
                select.select([], [self], [])
        except OSError as error:
            self.problem = error
            return size
        except KeyboardInterrupt:
            # After an interrupt, do not wait for a paused terminal again when the stream is flushed.
            self.problem = InterruptedError(errno.EINTR, "interrupted")
            raise
        return written


def secure() -> None:
    """Replace Python's streams by ours. Only for a process of our own, before anything else is opened."""
    # The number of a closed stream would be reused by the next socket or journal, and printing would write there. A
    # descriptor opened for reading refuses writes.
    while (number := os.open(os.devnull, os.O_RDONLY)) <= _STDERR:
        os.set_inheritable(number, True)
    os.close(number)
    sys.stdout, sys.stderr = _open_stream(_STDOUT, sys.stdout), _open_stream(_STDERR, sys.stderr)


def _open_stream(number: int, replaced: TextIO | None) -> io.TextIOWrapper:
    encoding = getattr(replaced, "encoding", None) or "utf-8"
    buffer = io.BufferedWriter(_Stream(number))
    is_prompt = number == _STDERR or os.isatty(number)
    return io.TextIOWrapper(buffer, encoding, errors="backslashreplace", line_buffering=is_prompt)


def write_error_of(stream: TextIO) -> OSError | None:
    """Why something written to stdout or stderr so far was lost, or None."""
    stream.flush()
    raw = getattr(getattr(stream, "buffer", None), "raw", None)
    return raw.problem if isinstance(raw, _Stream) else None


def _stdout_file() -> _Stream | None:
    """None unless it is redirected to a file."""
    raw = getattr(getattr(sys.stdout, "buffer", None), "raw", None)
    return raw if isinstance(raw, _Stream) and stat.S_ISREG(os.fstat(_STDOUT).st_mode) else None


def sync_stdout() -> None:
    """Make what was printed to a file durable. `write_error_of` tells of a failure."""
    if (file := _stdout_file()) is not None and write_error_of(sys.stdout) is None:
        try:
            os.fsync(_STDOUT)
        except OSError as error:
            file.problem = error


def end_last_line(start: bytes) -> None:
    """If stdout is a file that ends inside a line: remove that if it begins like this, or else end it."""
    if _stdout_file() is None or not os.fstat(_STDOUT).st_size:
        return
    # The shell has opened it only for writing. Where it cannot be read, it stays as it is.
    with (
        suppress(OSError),
        open(f"/dev/fd/{_STDOUT}", "rb") as file,
        mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as text,
    ):
        whole = text.rfind(b"\n") + 1
        # A power cut may leave zeros.
        if not start.startswith(text[whole : whole + len(start)].rstrip(b"\0")):
            sys.stdout.write("\n")
        elif whole < len(text):
            os.ftruncate(_STDOUT, whole)
            os.lseek(_STDOUT, whole, os.SEEK_SET)


def error_text(problem: OSError) -> str:
    """In words: "No space left on device"."""
    return "it is closed" if problem.errno == errno.EBADF else str(problem.strerror)


def printable(text: str, *, kept: str = "") -> str:
    r"""User text made safe to print: characters that would control the terminal or hide are escaped, as in \x1b.

    kept: characters to leave as they are, such as "\n".
    """
    if text.isprintable():
        return text
    return "".join(
        ascii(c)[1:-1] if unicodedata.category(c) in _ESCAPED_CATEGORIES and c not in kept and c not in _JOINERS else c
        for c in text
    )
