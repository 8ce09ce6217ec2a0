"""deploy/Containerfile builds with buildah, and its image runs.

No registry is asked. Debian's Python stands in for the two base images: with a compiler for the first, and without one.
"""

import json
import re
from pathlib import Path

import pytest

from tests.systemd import debian
from tests.systemd.debian import ROOT, run

CONTAINERFILE = ROOT / "deploy/Containerfile"
COMPILER = ("gcc", "libc6-dev", "python3-dev")


def make_base(folder: Path, *packages: str) -> None:
    """As in Python's own images, Python and pip are in /usr/local."""
    run("cp", "--archive", "--reflink=auto", debian.root(), folder)
    if packages:
        run("cp", "--dereference", "/etc/resolv.conf", "/etc/hosts", folder / "etc")
        run("chroot", folder, *debian.apt_command(*packages))
    run("chroot", folder, "/usr/bin/python3", "-m", "venv", "/usr/local")


def test_the_image_builds_and_passes_the_demo_with_the_compiled_ledger(outside_programs, tmp_path: Path) -> None:
    if reason := debian.obstacle():
        pytest.skip(f"building the image {reason}")
    debian.install({"buildah": "buildah"})

    def buildah(*words: str | Path) -> str:
        storage = [f"--root={tmp_path}/storage", f"--runroot={tmp_path}/run"]
        # The network is loopback alone, and the mounts of the storage end with the command.
        alone = ["unshare", "--net", "--mount", "sh", "-c", 'ip link set lo up && exec "$@"', "sh"]
        return run(*alone, "buildah", *storage, *words, BUILDAH_ISOLATION="chroot").strip()

    tags = re.findall(r"^FROM (\S+)", CONTAINERFILE.read_text(), re.MULTILINE)
    for tag, packages in zip(tags, (COMPILER, ()), strict=True):
        recipe = f"{debian.root()} {packages}"
        base = debian.cached("base", recipe, lambda folder, packages=packages: make_base(folder, *packages))
        container = buildah("from", "scratch")
        buildah("add", container, base, "/")
        # The optimiser would take most of this test's time.
        buildah("config", "--env=PATH=/usr/local/bin:/usr/bin", "--env=CFLAGS=-O0", container)
        buildah("commit", "--rm", "--disable-compression", container, tag)

    wheels = f"--volume={debian.wheels()}:/wheels:ro"
    buildah("build", "--pull-never", wheels, f"--file={CONTAINERFILE}", "--tag=raftpay", ROOT)

    config = json.loads(buildah("inspect", "--type=image", "raftpay"))["OCIv1"]["config"]
    inside = ["run", "--cap-drop=all", buildah("from", "--pull-never", "raftpay"), "--"]
    assert buildah(*inside, "id", "-u") == "10001"
    assert "(ledger: compiled)" in buildah(*inside, *config["Entrypoint"], "--version")
    # It exits with 0 only if all its checks pass.
    buildah(*inside, *config["Entrypoint"], "demo", "--payments=3000", "--out=/tmp/demo")
