"""A folder with the probed code of some packages, and with what all processes that ran it have reached.

A process runs that code if it has `Measurement.environment`: Python then finds the probed bytecode in place of the
usual one. The kernel has each probe's byte at once, so a SIGKILL loses nothing. coverage.py's tracer would lose its
data, and it doubles the CPU time of a simulator run on Python 3.11.
"""

import marshal
import os
import struct
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from importlib.util import MAGIC_NUMBER, cache_from_source
from pathlib import Path

import msgspec

import hatch_build
from tools.branches.probes import CYTHON_MAPPING, Probe, ProbeList, cython_with_probes, python_with_probes


class Measurement:
    def __init__(self, root: Path, folder: Path) -> None:
        self._root = root
        self._folder = folder
        self._reached = folder / "reached"
        self._probes = folder / "probes.json"
        self._bytecode = folder / "bytecode"
        self.environment = {"PYTHONPYCACHEPREFIX": str(self._bytecode), "PYTHONDONTWRITEBYTECODE": ""}

    def prepare(self, packages: Sequence[str]) -> None:
        """Puts probes into these folders below the root, and forgets what was reached. Compiles only what changed."""
        probes = ProbeList()
        # First, so that a change to Python code leaves the numbers in the compiled code as they are.
        for source in self._sources(packages, "*.pyx", "*.pxi"):
            self._write_cython(source, probes)
        for source in self._sources(packages, "*.py"):
            self._write_bytecode(source, probes)
        self._probes.write_bytes(msgspec.json.encode(list(probes)))
        self._reached.write_bytes(bytes(len(probes)))
        # Some tests run processes as another user.
        self._reached.chmod(0o666)
        self._compile([self._copy_of(source) for source in self._sources(packages, "*.pyx")])

    def read(self) -> dict[Probe, bool]:
        """Returns for each probe whether any process has reached it."""
        probes = msgspec.json.decode(self._probes.read_bytes(), type=list[Probe])
        return dict(zip(probes, map(bool, self._reached.read_bytes()), strict=True))

    def _sources(self, packages: Sequence[str], *patterns: str) -> Iterator[Path]:
        for package in packages:
            for pattern in patterns:
                yield from sorted((self._root / package).rglob(pattern))

    def _name_of(self, source: Path) -> str:
        return source.relative_to(self._root).as_posix()

    def _copy_of(self, source: Path) -> Path:
        return self._folder / "compiled" / self._name_of(source)

    def _write_bytecode(self, source: Path, probes: ProbeList) -> None:
        has_extensions = source.name == "__init__.py" and any(source.parent.glob("*.pyx"))
        prelude = f"__path__.insert(0, {str(self._copy_of(source).parent)!r})" if has_extensions else ""
        module = python_with_probes(source.read_text(), self._name_of(source), probes, self._reached, prelude)
        code = compile(module, str(source), "exec", dont_inherit=True)
        # The header of PEP 552, by which Python takes the file for the bytecode of this source.
        header = MAGIC_NUMBER + struct.pack("<III", 0, int(source.stat().st_mtime), source.stat().st_size)
        cached = self._bytecode / source.parent.relative_to("/") / Path(cache_from_source(str(source))).name
        cached.parent.mkdir(parents=True, exist_ok=True)
        cached.write_bytes(header + marshal.dumps(code))

    def _write_cython(self, source: Path, probes: ProbeList) -> None:
        text = cython_with_probes(source.read_text(), self._name_of(source), probes)
        copy = self._copy_of(source)
        copy.parent.mkdir(parents=True, exist_ok=True)
        if source.suffix == ".pyx":
            text += CYTHON_MAPPING.format(path=self._reached)
            # Cython takes a module's full name from the packages around it.
            for package in source.relative_to(self._root).parents[:-1]:
                self._copy_of(self._root / package / "__init__.py").touch()
        if not copy.exists() or copy.read_text() != text:
            copy.write_text(text)

    def _compile(self, sources: list[Path]) -> None:
        with ThreadPoolExecutor(os.cpu_count()) as threads:
            outdated = filter(hatch_build.is_outdated, sources)
            list(threads.map(partial(hatch_build.compile_module, hatch_build.compiler_command()), outdated))
