"""The Cython extensions that speed up the ledger and its history on disk.

    applying.pyx  applies transfers from the log to the ledger's columns, with commands/, tables/ and rules/
    sealing.pyx   writes those columns to files and indexes them, with indexes/
    paging.pyx    reads rows from those files and from memory into replies, with queries/
    syncing.pyx   runs the thread that syncs the journal

constants.toml lists the constants that they take from the Python code, and generated/ has their values.

Without them, Python code does the same work several times more slowly. Set RAFTPAY_PURE=1 to switch them off.
Check `IS_COMPILED` before any use. It is True only if all extensions match their sources and were imported.

A *stale* extension was compiled from other sources, as after `git pull`. It is never imported. A node then refuses to
start, but importing raftpay does not fail, because clients and the commands of an operator need no extension.
"""

import os
import re
from importlib.machinery import EXTENSION_SUFFIXES
from pathlib import Path
from typing import Final
from zlib import crc32

from raftpay.errors import ConfigError

_FOLDER: Final = Path(__file__).parent


def _is_stale(source: Path) -> bool:
    """Return whether there is an extension that lacks the stamp of this source and the files that it includes.

    `stamp_of` in hatch_build.py makes the stamp.
    """
    extension = source.with_suffix(EXTENSION_SUFFIXES[0])
    if not extension.exists():
        return False
    parts = [source, *(_FOLDER / part for part in re.findall(r'\ninclude "(.+)"', source.read_text("utf-8")))]
    crc = crc32(b"".join(path.read_bytes() for path in parts))
    return b"raftpay source %08x" % crc not in extension.read_bytes()


def check_not_stale() -> None:
    if IS_STALE:
        raise ConfigError(
            f"the compiled ledger in {_FOLDER} is stale: its sources have changed since it was built. Run "
            "`make compile` in the clone, or install raftpay again. Without a C compiler, that removes the stale files"
        )


def check_compiled() -> None:
    """Raise ConfigError if the ledger runs in Python although RAFTPAY_PURE does not ask for that."""
    if not IS_COMPILED and not _IS_SWITCHED_OFF:
        raise ConfigError(
            "the ledger is not compiled, so this node would be several times slower. Install a wheel from `make dist`. "
            "Or install a C compiler and Python's headers, and then run `make compile` in the clone or install raftpay "
            "again. To run the node slowly, set RAFTPAY_PURE=1"
        )


_IS_SWITCHED_OFF: Final = bool(os.environ.get("RAFTPAY_PURE"))
IS_STALE: Final = not _IS_SWITCHED_OFF and any(map(_is_stale, _FOLDER.glob("*.pyx")))
IS_COMPILED = False
if not _IS_SWITCHED_OFF and not IS_STALE:
    try:
        from raftpay.native import applying, paging, sealing, syncing
        from raftpay.native.applying import IdRows, InternedTexts, Names, TextColumn
    except ImportError:
        pass  # The extensions were not built, or not for this machine, so the Python code is used.
    else:
        IS_COMPILED = True
