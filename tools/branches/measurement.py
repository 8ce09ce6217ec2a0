"""A folder with the probed code of some packages, and with what all processes that ran it have reached.

A process runs that code if it has `Measurement.environment`: Python then finds the probed bytecode in place of the
usual one. The kernel has each probe's byte at once, so a SIGKILL loses nothing. coverage.py's tracer would lose its
data.
"""

import marshal
import struct
from collections.abc import Sequence
from importlib.util import MAGIC_NUMBER, cache_from_source
from pathlib import Path

import msgspec

from tools.branches.probes import Probe, ProbeList, python_with_probes


class Measurement:
    def __init__(self, root: Path, folder: Path) -> None:
        self._root = root
        self._folder = folder
        self._reached = folder / "reached"
        self._probes = folder / "probes.json"
        self._bytecode = folder / "bytecode"
        self.environment = {"PYTHONPYCACHEPREFIX": str(self._bytecode), "PYTHONDONTWRITEBYTECODE": ""}

    def prepare(self, packages: Sequence[str]) -> None:
        """Puts probes into these folders below the root, and forgets what was reached."""
        probes = ProbeList()
        for source in (path for package in packages for path in sorted((self._root / package).rglob("*.py"))):
            self._write_bytecode(source, probes)
        self._probes.write_bytes(msgspec.json.encode(list(probes)))
        self._reached.write_bytes(bytes(len(probes)))
        # Some tests run processes as another user.
        self._reached.chmod(0o666)

    def read(self) -> dict[Probe, bool]:
        """Returns for each probe whether any process has reached it."""
        probes = msgspec.json.decode(self._probes.read_bytes(), type=list[Probe])
        return dict(zip(probes, map(bool, self._reached.read_bytes()), strict=True))

    def _write_bytecode(self, source: Path, probes: ProbeList) -> None:
        module = python_with_probes(
            source.read_text(), source.relative_to(self._root).as_posix(), probes, self._reached
        )
        code = compile(module, str(source), "exec", dont_inherit=True)
        # The header of PEP 552, by which Python takes the file for the bytecode of this source.
        header = MAGIC_NUMBER + struct.pack("<III", 0, int(source.stat().st_mtime), source.stat().st_size)
        cached = self._bytecode / source.parent.relative_to("/") / Path(cache_from_source(str(source))).name
        cached.parent.mkdir(parents=True, exist_ok=True)
        cached.write_bytes(header + marshal.dumps(code))
