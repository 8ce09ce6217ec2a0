"""The situation of simulated.py with real processes and files. As a program, it ends with a real power cut.

The cut shuts down an ext4 file system on a loop device without a flush. That needs root, and a private mount namespace.
"""

import fcntl
import os
import shutil
import struct
import subprocess
import sys
from pathlib import Path

import pytest

from raftpay import Client, Transfer
from raftpay_cli.root import run
from tests.releases.table import DEADLINE_S, PRESENT, Code, Nodes

SETTINGS = "[journal]\nsegment_bytes = 1048576\nreserve_bytes = 1048576\n"
INTACT, DAMAGED, BEHIND = "n1", "n2", "n3"
PAID = [f"paid-{number}" for number in range(100)]
EXT4_IOC_SHUTDOWN = 0x8004587D
WITHOUT_FLUSH = struct.pack("I", 2)


def command(nodes, *words):
    return run(["--config", str(nodes.config_path), "--deadline", str(DEADLINE_S), *map(str, words)])


def read_files(folder):
    return {str(path.relative_to(folder)): path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def write_files(folder, files):
    shutil.rmtree(folder, ignore_errors=True)
    for name, data in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(data)


def pay(nodes, ids):
    with Client(nodes.addresses, deadline_s=DEADLINE_S) as client:
        for id_ in ids:
            assert client.create_transfers([Transfer(id_, "bank", "ann", len(id_))]).are_ok


def check_paid(nodes, ids):
    with Client(nodes.addresses, deadline_s=DEADLINE_S) as client:
        assert [found and found.id for found in client.lookup_transfers(ids)] == ids
        assert client.lookup_accounts(["ann"])[0].credits_posted == sum(map(len, ids))


def pay_with_one_behind(nodes, code=PRESENT):
    """Leave INTACT and DAMAGED running with PAID. Return the files that DAMAGED had before."""

    def must(*lines):  # The present client does not talk to every release.
        code.run(nodes.config_path.parent, ["must", *(f"--config '{nodes.config_path}' {line}" for line in lines)])

    nodes.run(code)
    assert command(nodes, "found") == 0
    must("account create bank EUR", "account create ann EUR", "check")
    for name in nodes.names:
        nodes.kill(name)
    older = read_files(nodes.config.node(DAMAGED).data)
    nodes.run(code, INTACT, DAMAGED)
    must(*(f"transfer bank ann 0.{len(id_):02} --id {id_}" for id_ in PAID))
    return older


def after_power_cut(folder, code=PRESENT):
    """Return the files of each node by its name, and under "older" those from `pay_with_one_behind`."""
    unshare = ["unshare", "--mount", "--propagation", "private"]
    is_equipped = os.geteuid() == 0 and shutil.which("mkfs.ext4") and os.path.exists("/dev/loop-control")
    if not is_equipped or subprocess.run([*unshare, "true"], check=False).returncode:
        pytest.skip("a power cut needs root, mkfs.ext4 and loop devices")
    subprocess.run([*unshare, sys.executable, "-m", __name__, folder, code.root], cwd=PRESENT.root, check=True)
    return {name: read_files(folder / name) for name in (INTACT, DAMAGED, BEHIND, "older")}


def main(folder, code):
    image = folder / "image"
    volume = folder / "volume"
    volume.mkdir()
    mount = ["mount", "-o", "loop", image, volume]
    subprocess.run(["mkfs.ext4", "-q", "-b", "4096", image, "64M"], check=True)
    subprocess.run(mount, check=True)
    nodes = Nodes(volume / "cluster", SETTINGS)
    try:
        write_files(folder / "older", pay_with_one_behind(nodes, code))
        for name in (INTACT, DAMAGED):
            nodes.pause(name)
        descriptor = os.open(volume, os.O_RDONLY)
        fcntl.ioctl(descriptor, EXT4_IOC_SHUTDOWN, WITHOUT_FLUSH)
        os.close(descriptor)
    finally:
        nodes.kill_all()
    subprocess.run(["umount", volume], check=True)
    subprocess.run(mount, check=True)
    for name in nodes.names:
        shutil.copytree(nodes.config.node(name).data, folder / name)


if __name__ == "__main__":
    main(Path(sys.argv[1]), Code(Path(sys.argv[2])))
