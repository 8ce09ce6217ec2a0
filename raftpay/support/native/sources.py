"""Finds the modules that are compiled, and names the extension of each after the checksum of its sources.

hatch_build.py runs this file before raftpay or its dependencies are installed, so it uses only the standard library.
"""

import os
import re
from collections.abc import Iterator
from importlib.machinery import EXTENSION_SUFFIXES
from operator import attrgetter
from pathlib import Path
from typing import Final
from zlib import crc32

# Annotations are for mypy, and the .pxd files for Cython. Indexes and division keep their meaning.
DIRECTIVES: Final = "annotation_typing=False,infer_types=True,auto_pickle=False,binding=False"
# -O3 would take longer. Most of its gain comes from inlining the primitives, which the parameter does too. NDEBUG
# removes the asserts in Python's C headers, not ours. Debug information would refer to a C file that is deleted.
C_FLAGS: Final = "-O2 --param=max-inline-insns-single=200 -g0 -fPIC -DNDEBUG"
SUFFIX: Final = EXTENSION_SUFFIXES[0]
_INCLUDE: Final = re.compile(rb'\ninclude "(.+)"')
_CIMPORT: Final = re.compile(rb"\nfrom (raftpay[\w.]*) cimport (\([^)]*\)|.*)")
_WORD: Final = re.compile(rb"\w+")


class Sources:
    """The sources in the package `raftpay` below `root`. Each file is read once.

    modules: the source of each module that is compiled, by the module's name. It is NAME.pyx, or else a NAME.py with a
        NAME.pxd beside it.
    built: the folder of all extensions.
    """

    def __init__(self, root: Path) -> None:
        self.root = root
        self.built = root / "raftpay/support/native/built"
        # Paths are strings here, because every program runs this at its start, and pathlib would double the time.
        self._read: dict[str, tuple[int, list[str]]] = {}
        found = dict(_cython_files(os.fspath(root / "raftpay"), "raftpay"))
        self._declarations = {name: path for path, name in found.items() if path.endswith(".pxd")}
        typed = {name: f"{path.removesuffix('.pxd')}.py" for name, path in self._declarations.items()}
        self._sources = {name: path for name, path in typed.items() if os.access(path, os.F_OK)}
        self._sources |= {name: path for path, name in found.items() if path.endswith(".pyx")}

    @property
    def modules(self) -> dict[str, Path]:
        return {name: Path(path) for name, path in self._sources.items()}

    def extensions(self) -> dict[str, Path]:
        """Return by each module's name where its extension is, if that has been built from the present sources."""
        return {name: self._extension_of(name, source) for name, source in self._sources.items()}

    def existing(self) -> set[Path]:
        """Return the extensions that have been built for this Python, from any sources."""
        return {self.built / entry.name for entry in _entries(self.built) if entry.name.endswith(SUFFIX)}

    def _extension_of(self, name: str, source: str) -> Path:
        parts = [source, *([self._declarations[name]] if name in self._declarations else [])]
        checksums = []
        for path in parts:  # The list grows meanwhile.
            if path not in self._read:
                with open(path, "rb", buffering=0) as file:
                    text = file.readall()
                self._read[path] = crc32(text), [*dict.fromkeys(self._used_by(path, b"\n" + text))]
            checksum, used = self._read[path]
            checksums.append(checksum)
            parts += [part for part in used if part not in parts]
        version = crc32(f"{name} {DIRECTIVES} {C_FLAGS} {checksums}".encode())
        return self.built / f"{name.rpartition('.')[2]}.{version:08x}{SUFFIX}"

    def _used_by(self, path: str, text: bytes) -> Iterator[str]:
        """Yield the files that this text includes, and the .pxd files of raftpay that it cimports."""
        for included in _INCLUDE.findall(text):
            yield os.fspath(Path(path).parent / included.decode())
        for package, names in _CIMPORT.findall(text):
            for module in (package, *(package + b"." + name for name in _WORD.findall(names))):
                if declarations := self._declarations.get(module.decode()):
                    yield declarations


def _cython_files(folder: str, package: str) -> Iterator[tuple[str, str]]:
    """Yield the path and the module's name of each .pxd and .pyx in a package and below it, in order of path."""
    for entry in sorted(_entries(folder), key=attrgetter("name")):
        if entry.name.endswith((".pxd", ".pyx")):
            yield entry.path, f"{package}.{entry.name.rpartition('.')[0]}"
        elif entry.is_dir(follow_symlinks=False) and entry.name != "__pycache__":
            yield from _cython_files(entry.path, f"{package}.{entry.name}")


def _entries(folder: str | Path) -> list[os.DirEntry[str]]:
    """List a folder. One that is missing or cannot be read counts as empty."""
    try:
        return [*os.scandir(folder)]
    except OSError:
        return []
