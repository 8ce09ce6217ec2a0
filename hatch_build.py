"""Compiles raftpay/native/*.pyx beside their sources: for wheels, for an installation in place, and for `make`.

raftpay works without it, so a missing compiler is only a warning.
"""

import ast
import os
import re
import shlex
import shutil
import subprocess
import sys
import sysconfig
import tempfile
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any
from zlib import crc32

from hatchling.builders.hooks.plugin.interface import BuildHookInterface
from packaging.tags import sys_tags

# The oldest that all 64-bit machines have a tag for.
GLIBC_MINOR_MIN = 17
FOLDER = Path("raftpay", "native")
RESULTS = Path("ledger", "results.py")
# Read before any thread starts: sysconfig hands out its table while it is still filling it.
SUFFIX, COMPILER, LINKER = sysconfig.get_config_vars("EXT_SUFFIX", "CC", "LDSHARED")
HEADERS = Path(sysconfig.get_path("include"))


class NativeBuildHook(BuildHookInterface[Any]):
    """Called by hatchling for each wheel. An installation in place is one, too."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        modules = build(Path(self.root))
        if not modules:
            return
        build_data["artifacts"] += [module.relative_to(self.root).as_posix() for module in modules]
        build_data["pure_python"], build_data["infer_tag"] = False, True
        # Flags of one's own may add libraries, or instructions that other processors lack.
        if version == "standard" and not os.environ.get("CFLAGS") and (tag := portable_tag(modules)):
            build_data["tag"] = tag


def portable_tag(modules: list[Path]) -> str | None:
    """The tag for every Linux with a glibc that has what the modules use (PEP 600). They need no other library."""
    used = [int(minor) for module in modules for minor in re.findall(rb"GLIBC_2\.(\d+)", module.read_bytes())]
    wanted = f"manylinux_2_{max([GLIBC_MINOR_MIN, *used])}_"
    return next((str(tag) for tag in sys_tags() if tag.platform.startswith(wanted)), None)


def build(root: Path) -> list[Path]:
    """Compiles the modules side by side. Returns all of them, or none after a warning: raftpay uses all or none."""
    sources = sorted((root / FOLDER).glob("*.pyx"))
    if outdated := [source for source in sources if is_outdated(source)]:
        try:
            compiler = compiler_command()
            names = ", ".join(source.name for source in outdated)
            print(f"Compiling {names} with {compiler[0]}. This can take a minute.", file=sys.stderr)
            with ThreadPoolExecutor(os.cpu_count()) as threads:
                list(threads.map(partial(compile_module, compiler), outdated))
        except (OSError, subprocess.CalledProcessError) as error:
            for source in filter(is_outdated, outdated):
                source.with_suffix(SUFFIX).unlink(missing_ok=True)
            reason = (getattr(error, "stderr", "") or str(error)).strip()
            print(f"raftpay is not compiled and will be several times slower: {reason}", file=sys.stderr)
            return []
    return [source.with_suffix(SUFFIX) for source in sources]


def compiler_command() -> list[str]:
    """Returns the command that turns a C file into a module. It honours CC and LDSHARED as setuptools does.

    Raises FileNotFoundError if the compiler or Python's headers are missing, before Cython spends any time.
    """
    command = os.environ.get("LDSHARED") or LINKER.replace(COMPILER, os.environ.get("CC") or COMPILER, 1)
    # Without the folders of this machine's Python.
    words = [word for word in shlex.split(command) if "-rpath," not in word]
    if not shutil.which(words[0]):
        raise FileNotFoundError(f"the C compiler {words[0]} was not found. Install it, or name another in CC")
    if not (HEADERS / "Python.h").exists():
        raise FileNotFoundError(f"{HEADERS} has no Python.h. Install Python's headers, such as Debian's python3-dev")
    return words


def parts_of(source: Path) -> list[Path]:
    """Returns NAME.pyx, the files that it includes, and for applying.pyx the file of the result numbers."""
    results = [source.parents[1] / RESULTS] if source.stem == "applying" else []
    included = re.findall(r'\ninclude "(.+)"', source.read_text("utf-8"))
    return [source, *(source.parent / part for part in included), *results]


def result_constants(results: Path) -> str:
    """Returns the members of CreateTransferResult as a Cython enum.

    The file is parsed and not imported, because raftpay's dependencies are not installed while a wheel is built.
    """
    classes = {node.name: node for node in ast.parse(results.read_bytes()).body if isinstance(node, ast.ClassDef)}
    lines = ["cdef enum:\n"]
    for member in classes["CreateTransferResult"].body:
        match member:
            case ast.Assign([ast.Name(name)], ast.Tuple([ast.Constant(int(number)), *_])):
                lines.append(f"    {name} = {number}\n")
    return "".join(lines)


def is_outdated(source: Path) -> bool:
    module = source.with_suffix(SUFFIX)
    return not module.exists() or any(module.stat().st_mtime <= path.stat().st_mtime for path in parts_of(source))


def compile_module(compiler: list[str], source: Path) -> None:
    """Compiles one module, adding the CFLAGS of the environment. Raises OSError and CalledProcessError."""
    module = source.with_suffix(SUFFIX)
    crc = crc32(b"".join(path.read_bytes() for path in parts_of(source)))
    # NDEBUG removes the asserts in Python's C headers, not ours. Debug information takes time, and would only refer
    # to a C file that is deleted.
    flags = ["-O3", "-g0", "-fPIC", "-DNDEBUG", "-I", str(HEADERS), f"-DRAFTPAY_SOURCE={crc}"]
    flags += shlex.split(os.environ.get("CFLAGS", ""))
    with tempfile.TemporaryDirectory(dir=source.parent) as folder:
        translated, made = Path(folder, "module.c"), Path(folder, module.name)
        if source.stem == "applying":
            Path(folder, "results.pxi").write_text(result_constants(source.parents[1] / RESULTS))
        for command in (
            [sys.executable, "-m", "cython", "-3", "-I", folder, str(source), "-o", str(translated)],
            [*compiler, *flags, str(translated), "-o", str(made)],
        ):
            subprocess.run(command, check=True, capture_output=True, text=True)
        # A running node keeps the module that it has loaded.
        made.replace(module)


if __name__ == "__main__":
    build(Path(__file__).resolve().parent)
