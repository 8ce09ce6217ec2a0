"""The optional Cython extensions that speed up the ledger, its history on disk, and the gateway.

applying.pyx applies transfers from the log to the ledger's columns. sealing.pyx writes those columns to files.
paging.pyx reads rows from those files and from memory into replies. json_text.pyx writes the gateway's JSON.

Without them, Python code does the same work several times more slowly. Set RAFTPAY_PURE=1 to switch them off.
"""

import os
from pathlib import Path
from zlib import crc32


def is_current(name: str, crc: int) -> bool:
    """Return whether the extension was compiled from the present sources, or True if the sources are absent.

    After a checkout is updated, a stale extension would not match the new Python code.
    """
    source = Path(__file__).with_name(f"{name}.pyx")
    sources = [source, *sorted(source.parent.glob(f"{name}_*.pxi"))]
    if name == "applying":
        sources.append(source.parents[1] / "ledger" / "results.py")
    return not source.exists() or crc32(b"".join(path.read_bytes() for path in sources)) == crc


IS_COMPILED = False
if not os.environ.get("RAFTPAY_PURE"):
    try:
        from raftpay.native import applying, json_text, paging, sealing
        from raftpay.native.applying import IdRows, InternedTexts, Names, Texts
    except ImportError:
        pass  # The extensions were not built, or not for this machine, so the Python code is used.
    else:
        _MODULES = {"applying": applying, "json_text": json_text, "paging": paging, "sealing": sealing}
        IS_COMPILED = all(is_current(name, module.SOURCE_CRC) for name, module in _MODULES.items())
