"""A network and mounts of one's own on one machine, for faults that would otherwise touch the machine itself.

The process moves into namespaces with nothing but loopback, where each node has an address. Packets from one address to
another are dropped by a routing rule (`ip rule … blackhole`), which needs nothing but the kernel and iproute2: the
sender's TCP sees them as lost and sends again, as on a cut cable. All of it ends with the process, however that ends.
"""

import ctypes
import os
import shutil
import subprocess
import sys
import threading
from itertools import permutations
from pathlib import Path
from typing import Final

from raftpay.errors import ConfigError, LocalClusterError

_TOOLS: Final = ("ip", "mount")
_NEW_MOUNTS: Final = 0x00020000
_NEW_NETWORK: Final = 0x40000000


def enter_namespaces() -> None:
    """Move this process into a network and mounts of its own, for the rest of its life.

    Only threads and processes that are started later move with it: call this first. Raises ConfigError if this machine
    does not permit it.
    """
    assert threading.current_thread() is threading.main_thread()
    if sys.platform != "linux" or os.geteuid() != 0:
        raise ConfigError("a private network and private disks need Linux and root: run the drill with sudo")
    if missing := [tool for tool in _TOOLS if shutil.which(tool) is None]:
        raise ConfigError(f"the program {missing[0]!r} is missing, which is in the package iproute2 or mount")
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.unshare(_NEW_MOUNTS | _NEW_NETWORK) != 0:
        raise ConfigError(
            f"this machine permits no private network ({os.strerror(ctypes.get_errno())}), as in many containers: "
            "run the drill outside of it"
        )
    # What is mounted here must not appear outside.
    _run("mount", "--make-rprivate", "/")
    _run("ip", "link", "set", "lo", "up")
    # Our rules have to be asked before the table of local addresses.
    _run("ip", "rule", "add", "pref", "100", "lookup", "local")
    _run("ip", "rule", "del", "pref", "0")


def mount_small_disk(folder: Path, *, size_mb: int) -> None:
    """A file system of its own in this folder."""
    _run("mount", "-t", "tmpfs", "-o", f"size={size_mb}m", "raftpay-drill", str(folder))


def unmount(folder: Path) -> None:
    _run("umount", str(folder))


class NetworkPartitions:
    """What is cut between the nodes now. hosts: by node."""

    def __init__(self, hosts: dict[str, str]) -> None:
        self._hosts = hosts
        self._ways: set[tuple[str, str]] = set()

    def cut(self, sender: str, receiver: str) -> None:
        """Lose every packet from one node to another; what comes back the other way arrives."""
        if (sender, receiver) not in self._ways:
            self._rule("add", sender, receiver)
            self._ways.add((sender, receiver))

    def isolate(self, name: str) -> None:
        """Cut a node from all others, both ways."""
        for sender, receiver in permutations(self._hosts, 2):
            if name in (sender, receiver):
                self.cut(sender, receiver)

    def heal(self) -> None:
        for sender, receiver in sorted(self._ways):
            self._rule("del", sender, receiver)
        self._ways.clear()

    def _rule(self, act: str, sender: str, receiver: str) -> None:
        _run("ip", "rule", act, "pref", "10", "from", self._hosts[sender], "to", self._hosts[receiver], "blackhole")


def _run(*command: str) -> None:
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode != 0:
        raise LocalClusterError(f"`{' '.join(command)}` failed: {done.stderr.strip()}")
