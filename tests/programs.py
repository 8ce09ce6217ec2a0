"""`python -m tests.programs FOLDER`: programs that the tests need and that are no Python packages, from conda-forge."""

import asyncio
import os
import sys
from pathlib import Path

from rattler import Platform, install, solve

PROGRAMS = ["seaweedfs ==4.18"]


async def fetch(folder: Path) -> None:
    records = await solve(["conda-forge"], PROGRAMS, platforms=[Platform.current(), Platform("noarch")])
    await install(records, target_prefix=folder)


if __name__ == "__main__":
    asyncio.run(fetch(Path(sys.argv[1])))
    # A thread of rattler may still use the interpreter, and then crashes while that is shut down.
    os._exit(0)
