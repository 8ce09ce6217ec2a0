"""Compiles raftpay/native/*.pyx beside their sources: for wheels, for an installation in place, and for `make`.

raftpay works without it, so a missing compiler is only a warning.
"""

import os
import re
import shlex
import subprocess
import sys
import sysconfig
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from zlib import crc32

from hatchling.builders.hooks.plugin.interface import BuildHookInterface
from packaging.tags import sys_tags

# The oldest that all 64-bit machines have a tag for.
GLIBC_MINOR_MIN = 17
FOLDER = Path("raftpay", "native")
# Read before any thread starts: sysconfig hands out its table while it is still filling it.
SUFFIX, LINKER = sysconfig.get_config_vars("EXT_SUFFIX", "LDSHARED")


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
    try:
        with ThreadPoolExecutor(os.cpu_count()) as threads:
            return list(threads.map(compiled, sorted((root / FOLDER).glob("*.pyx"))))
    except (OSError, subprocess.CalledProcessError) as error:
        reason = (getattr(error, "stderr", "") or str(error)).strip()
        print(f"raftpay is not compiled and will be several times slower: {reason}", file=sys.stderr)
        return []


def compiled(source: Path) -> Path:
    """Compiles a module unless it is newer than its sources. Raises OSError and CalledProcessError.

    NAME.pyx includes NAME_*.pxi. CFLAGS in the environment are added to the compiler's.
    """
    module = source.with_suffix(SUFFIX)
    sources = [source, *sorted(source.parent.glob(f"{source.stem}_*.pxi"))]
    if module.exists() and all(module.stat().st_mtime > path.stat().st_mtime for path in sources):
        return module
    with tempfile.TemporaryDirectory(dir=source.parent) as folder:
        translated, made = Path(folder, "module.c"), Path(folder, module.name)
        # Without the folders of this machine's Python.
        compiler = [word for word in shlex.split(LINKER) if "-rpath," not in word]
        # NDEBUG removes the asserts in Python's C headers, not ours.
        flags = ["-O3", "-fPIC", "-DNDEBUG", "-I", sysconfig.get_path("include")]
        crc = crc32(b"".join(path.read_bytes() for path in sources))
        flags += [f"-DRAFTPAY_SOURCE={crc}", *shlex.split(os.environ.get("CFLAGS", ""))]
        try:
            for command in (
                [sys.executable, "-m", "cython", "-3", str(source), "-o", str(translated)],
                [*compiler, *flags, str(translated), "-o", str(made)],
            ):
                subprocess.run(command, check=True, capture_output=True, text=True)
        except (OSError, subprocess.CalledProcessError):
            module.unlink(missing_ok=True)
            raise
        # A running node keeps the module that it has loaded.
        made.replace(module)
    return module


if __name__ == "__main__":
    build(Path(__file__).resolve().parent)
