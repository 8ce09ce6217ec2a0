"""The compiled part of raftpay, if it has been built. The ledger and the archive use it.

applying.pyx: the path of transfers, from the log to the columns of the ledger. sealing.pyx: from there to files.
paging.pyx: from files to the pages of an account.

Without them the Python code does the same, several times slower. RAFTPAY_PURE=1 in the environment switches them off.
"""

import os
from pathlib import Path
from zlib import crc32


def is_current(name: str, crc: int) -> bool:
    """Whether the module of that name was compiled from the sources beside it, if they are there.

    After an update of a checkout, an old module would not fit the new Python code.
    """
    source = Path(__file__).with_name(f"{name}.pyx")
    sources = [source, *sorted(source.parent.glob(f"{name}_*.pxi"))]
    return not source.exists() or crc32(b"".join(path.read_bytes() for path in sources)) == crc


IS_COMPILED = False
if not os.environ.get("RAFTPAY_PURE"):
    try:
        from raftpay.native import applying, paging, sealing
        from raftpay.native.applying import IdRows, Names, Texts
    except ImportError:
        pass  # not built, because no compiler was there, or not for this machine
    else:
        _CRCS = {"applying": applying.SOURCE_CRC, "paging": paging.SOURCE_CRC, "sealing": sealing.SOURCE_CRC}
        IS_COMPILED = all(map(is_current, _CRCS, _CRCS.values()))
