"""Builds deploy/Containerfile with buildah, into archives that are kept in .venv/debian.

No registry is asked. Debian with the Python of debian.py stands in for the two base images: with a compiler for the
first, and without one. Both trust only the CA of `authority`, so that a test can serve HTTPS to a container.
"""

import hashlib
import re
import shutil
import tempfile
from pathlib import Path

from raftpay.admin.certificates import CA_DAYS, make_gateway_certificate
from tests.campaigns.systemd import debian
from tests.campaigns.systemd.debian import ROOT, run
from tests.releases.table import Release, make_buildable, unpack, version_in

CONTAINERFILE = ROOT / "deploy/Containerfile"
COMPILER = ("gcc", "libc6-dev")
SERVERS = ("shop.example", "sts.example")


def buildah(storage: Path | str, *words: str | Path) -> str:
    debian.install({"buildah": "buildah"})
    folders = [f"--root={storage}/storage", f"--runroot={storage}/run"]
    # The network is loopback alone, and the mounts of the storage end with the command.
    alone = ["unshare", "--net", "--mount", "sh", "-c", 'ip link set lo up && exec "$@"', "sh"]
    return run(*alone, "buildah", *folders, *words, BUILDAH_ISOLATION="chroot").strip()


def authority() -> Path:
    """A folder with gateways-ca.crt, and with gateway-test.crt and its key for the names in SERVERS."""
    return debian.cached(
        "ca", str(SERVERS), lambda folder: make_gateway_certificate("test", folder, "test", SERVERS, days=CA_DAYS)
    )


def base(*packages: str) -> Path:
    """As in Python's own images, Python and pip are in /usr/local. It only sleeps, so it can be a pod's sandbox too."""

    def fill(folder: Path) -> None:
        folder.mkdir()
        with tempfile.TemporaryDirectory() as scratch:
            files = Path(scratch, "files")
            run("cp", "--archive", "--reflink=auto", debian.root(), files)
            if packages:
                run("cp", "--dereference", "/etc/resolv.conf", "/etc/hosts", files / "etc")
                run("chroot", files, *debian.apt_command(*packages))
            debian.add_python(files)
            run("chroot", files, debian.PYTHON_HOME / "bin/python3", "-m", "venv", "/usr/local")
            shutil.rmtree(files / "etc/ssl/certs")
            (files / "etc/ssl/certs").mkdir()
            shutil.copy(authority() / "gateways-ca.crt", files / "etc/ssl/certs/ca-certificates.crt")
            container = buildah(scratch, "from", "scratch")
            buildah(scratch, "add", container, files, "/")
            # The optimiser would take most of a build's time.
            settings = ["--env=PATH=/usr/local/bin:/usr/bin", "--env=CFLAGS=-O0", "--cmd=sleep infinity"]
            buildah(scratch, "config", *settings, container)
            buildah(scratch, "commit", container, f"docker-archive:{folder}/image.tar:base:latest")

    recipe = f"{debian.root().name} {debian.python().name} {authority().name} {packages}"
    return debian.cached("base", recipe, fill) / "image.tar"


def _build(source: Path, folder: Path) -> None:
    folder.mkdir()
    version = version_in(source)
    tags = re.findall(r"^FROM (\S+)", CONTAINERFILE.read_text(), re.MULTILINE)
    with tempfile.TemporaryDirectory() as scratch:
        for tag, archive in zip(tags, (base(*COMPILER), base()), strict=True):
            buildah(scratch, "tag", buildah(scratch, "pull", "--quiet", f"docker-archive:{archive}"), tag)
        wheels = f"--volume={debian.wheels()}:/wheels:ro"
        buildah(scratch, "build", "--pull-never", wheels, f"--file={CONTAINERFILE}", "--tag=raftpay", source)
        buildah(scratch, "push", "raftpay", f"docker-archive:{folder}/image.tar:raftpay:{version}")


def _copied() -> list[str]:
    return " ".join(re.findall(r"^COPY (.*) /source", CONTAINERFILE.read_text(), re.MULTILINE)).split()


def present() -> Path:
    """The image raftpay:VERSION of the present code. It replaces that of any earlier state of the code."""
    digest = hashlib.sha256(CONTAINERFILE.read_bytes())
    for name in _copied():
        for path in (ROOT / name, *sorted((ROOT / name).rglob("*"))):
            if path.is_file() and path.suffix not in (".pyc", ".so"):
                digest.update(bytes(path) + path.read_bytes())

    def fill(folder: Path) -> None:
        for done in debian.CACHE.glob("present-*.done"):
            done.unlink()
            shutil.rmtree(done.with_suffix(""))
        _build(ROOT, folder)

    return debian.cached("present", f"{base().parent.name} {digest.hexdigest()}", fill) / "image.tar"


def of_release(release: Release) -> Path:
    """The image raftpay:VERSION of a release's code, with the present Python and libraries."""

    def fill(folder: Path) -> None:
        with tempfile.TemporaryDirectory() as scratch:
            source = unpack(release, Path(scratch)).root
            make_buildable(source)
            missing = [name for name in _copied() if not (source / name).exists()]
            run("cp", "--parents", *missing, source, cwd=ROOT)
            _build(source, folder)

    return debian.cached("release", f"{base().parent.name} {release}", fill) / "image.tar"
