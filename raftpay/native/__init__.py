"""The optional Cython extensions that speed up the ledger, its history on disk, and the gateway.

    applying.pyx   applies transfers from the log to the ledger's columns, with commands/, tables/ and rules/
    sealing.pyx    writes those columns to files and indexes them, with indexes/
    paging.pyx     reads rows from those files and from memory into replies, with queries/
    searching.pyx  builds the index for account searches
    syncing.pyx    runs the thread that syncs the journal
    json_text.pyx  writes the gateway's JSON

constants.toml lists the constants that they take from the Python code, and generated/ has their values.

Without them, Python code does the same work several times more slowly. Set RAFTPAY_PURE=1 to switch them off.
Check `IS_COMPILED` before any use. It is True only if all extensions were imported and match their sources.
"""

import os
import re
from pathlib import Path
from zlib import crc32


def is_current(name: str, crc: int) -> bool:
    """Return whether the extension was compiled from the present sources, or True if the sources are absent.

    `crc` is the checksum that the build stored in the extension. It covers `name`.pyx and the files that this includes.
    After a checkout is updated, a stale extension would not match the new Python code.
    """
    source = Path(__file__).with_name(f"{name}.pyx")
    if not source.exists():
        return True
    sources = [source, *(source.parent / part for part in re.findall(r'\ninclude "(.+)"', source.read_text("utf-8")))]
    return crc32(b"".join(path.read_bytes() for path in sources)) == crc


IS_COMPILED = False
if not os.environ.get("RAFTPAY_PURE"):
    try:
        from raftpay.native import applying, json_text, paging, sealing, searching, syncing
        from raftpay.native.applying import IdRows, InternedTexts, Names, TextColumn
    except ImportError:
        pass  # The extensions were not built, or not for this machine, so the Python code is used.
    else:
        _MODULES = (applying, json_text, paging, sealing, searching, syncing)
        IS_COMPILED = all(is_current(module.__name__.rpartition(".")[2], module.SOURCE_CRC) for module in _MODULES)
