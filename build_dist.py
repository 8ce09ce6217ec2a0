"""`make dist`: builds the sdist, and from it a manylinux wheel for each version of Python, into dist/.

The oldest and the newest wheel must then install without a compiler, and pass `raftpay demo` with the compiled ledger.
The interpreters and auditwheel come from conda-forge, and are kept in .venv-dist. Arguments name other versions.
"""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Final

import hatch_build

PYTHONS: Final = ("3.11", "3.12", "3.13", "3.14")
ROOT: Final = Path(__file__).resolve().parent
# It stays until the next run, so that a failure can be examined.
SCRATCH: Final = ROOT / ".venv-dist/build"
MADE: Final = SCRATCH / "dist"
PIP_OPTIONS: Final = ("--quiet", "--disable-pip-version-check")


def run(*command: str | Path, **variables: str) -> str:
    """Returns what the command printed. Exits with its output if it fails."""
    # With flags of one's own, a wheel may not run on other processors.
    environment = {name: value for name, value in os.environ.items() if name != "CFLAGS"} | variables
    ended = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, check=False)
    if ended.returncode:
        sys.exit(f"{ended.stdout}{ended.stderr}\nFailed: {' '.join(map(str, command))}")
    return ended.stdout


def fetch(name: str, *packages: str) -> Path:
    """Installs packages of conda-forge unless an earlier run did, and returns the folder of their programs."""
    folder = ROOT / ".venv-dist" / name
    if not (folder / "fetched").exists():
        print(f"Fetching {', '.join(packages)} from conda-forge.")
        run(sys.executable, "-m", "tests.programs", folder, *packages)
        (folder / "fetched").touch()
    return folder / "bin"


def fetch_python(version: str) -> Path:
    # The pattern of the build leaves out the free-threaded interpreter.
    return fetch(version, f"python {version}.*", f"python_abi {version}.* *_cp{version.replace('.', '')}", "pip")


def unpack_and_translate(sdist: Path) -> Path:
    """Returns the sdist's source with its C files, so that Cython runs once for all wheels."""
    run("tar", "--extract", "--file", sdist, "--directory", SCRATCH)
    source = SCRATCH / sdist.name.removesuffix(".tar.gz")
    sources = hatch_build.Sources(source)
    for name, extension in sources.extensions().items():
        hatch_build.translate(source, sources.modules[name], hatch_build.c_file_of(extension))
    return source


def build_wheel(version: str, source: Path, compiler: str) -> None:
    python = fetch_python(version) / "python"
    tools = fetch("auditwheel", "auditwheel >=6.4", "patchelf")
    print(f"Compiling for Python {version}.")
    tree = shutil.copytree(source, SCRATCH / version)
    # The interpreter's own command would link against conda-forge's libraries.
    run(
        python,
        "-m",
        "pip",
        "wheel",
        *PIP_OPTIONS,
        "--no-deps",
        "--wheel-dir",
        tree,
        tree,
        LDSHARED=f"{compiler} -shared",
    )
    (wheel,) = tree.glob("*.whl")
    if wheel.name.endswith("-any.whl"):
        sys.exit(f"The ledger was not compiled for Python {version}. `{python} -m pip wheel -v --no-deps .` says why.")
    run(tools / "auditwheel", "repair", "--wheel-dir", MADE, wheel, PATH=f"{tools}{os.pathsep}{os.environ['PATH']}")


def check_wheel(version: str) -> None:
    print(f"Installing the wheel for Python {version} without a compiler, and running the demo.")
    (wheel,) = MADE.glob(f"*-cp{version.replace('.', '')}-*.whl")
    programs = SCRATCH / f"installed-{version}/bin"
    run(fetch_python(version) / "python", "-m", "venv", programs.parent)
    run(programs / "pip", "install", *PIP_OPTIONS, "--no-compile", f"{wheel}[server]", PATH=str(programs), CC="false")
    # A safe path keeps the clone out of the nodes, which are started as `python -m`.
    isolated = {"PATH": str(programs), "PYTHONPATH": "", "PYTHONSAFEPATH": "1"}
    said = run(programs / "raftpay", "--version", **isolated)
    if "(ledger: compiled)" not in said:
        sys.exit(f"{wheel.name} does not use its compiled ledger: {said}")
    run(programs / "raftpay", "demo", "--out", SCRATCH / f"demo-{version}", **isolated)


def main(versions: list[str]) -> None:
    if wrong := [version for version in versions if not re.fullmatch(r"3\.\d\d", version)]:
        sys.exit(f"Found {wrong[0]}, expected a version of Python such as {PYTHONS[0]}.")
    if sys.platform != "linux":
        sys.exit("These wheels can be built only on Linux, on the processor type of the hosts.")
    compiler = os.environ.get("CC") or "gcc"
    if not shutil.which(compiler.split()[0]):
        sys.exit(f"The C compiler {compiler} was not found. Install it, or name another in CC.")
    shutil.rmtree(SCRATCH, ignore_errors=True)
    print("Building the sdist, and translating its modules to C.")
    run(sys.executable, "-m", "hatchling", "build", "--target", "sdist", "--directory", MADE)
    source = unpack_and_translate(next(MADE.iterdir()))
    for version in versions:
        build_wheel(version, source, compiler)
    for version in sorted({min(versions), max(versions)}):
        check_wheel(version)
    # pip would choose a newer release that was left there.
    for earlier in ROOT.glob("dist/raftpay-*"):
        earlier.unlink()
    shutil.copytree(MADE, ROOT / "dist", dirs_exist_ok=True)
    print(*(f"dist/{file.name}" for file in sorted(MADE.iterdir())), sep="\n")


if __name__ == "__main__":
    main(sorted(set(sys.argv[1:] or PYTHONS)))
