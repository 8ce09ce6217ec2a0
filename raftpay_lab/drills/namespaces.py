"""Gives a drill private Linux network and mount namespaces, so that its faults do not affect the rest of the machine.

The private network has only loopback, with one address for each node. To cut a link, a routing rule (`ip rule …
blackhole`) drops the packets between two addresses. That needs only the kernel and iproute2. The sender's TCP keeps
retransmitting, as it would with a cut cable. The namespaces vanish with the process, however it ends.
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
# The flags of unshare(2) for a new mount namespace and a new network namespace.
_CLONE_NEWNS: Final = 0x00020000
_CLONE_NEWNET: Final = 0x40000000


def enter_namespaces() -> None:
    """Move this process permanently into private network and mount namespaces.

    Call this before starting any thread or process, because earlier ones stay outside the namespaces. Raises
    ConfigError if the machine does not permit namespaces.
    """
    assert threading.current_thread() is threading.main_thread()
    if sys.platform != "linux" or os.geteuid() != 0:
        raise ConfigError("a private network and private disks need Linux and root: run the drill with sudo")
    if missing := [tool for tool in _TOOLS if shutil.which(tool) is None]:
        raise ConfigError(f"the program {missing[0]!r} is missing, which is in the package iproute2 or mount")
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.unshare(_CLONE_NEWNS | _CLONE_NEWNET) != 0:
        raise ConfigError(
            f"this machine permits no private network ({os.strerror(ctypes.get_errno())}), as in many containers: "
            "run the drill outside of it"
        )
    # Make all mounts private, so that the drill's file systems do not appear outside its namespace.
    _run("mount", "--make-rprivate", "/")
    _run("ip", "link", "set", "lo", "up")
    # The rule that routes local addresses normally comes first, so the drill's packet-dropping rules would never match.
    # Move it from priority 0 to 100, behind the drill's rules, which have priority 10.
    _run("ip", "rule", "add", "pref", "100", "lookup", "local")
    _run("ip", "rule", "del", "pref", "0")


def mount_small_disk(folder: Path, *, size_mb: int) -> None:
    """Mount a tmpfs of `size_mb` megabytes on this folder."""
    _run("mount", "-t", "tmpfs", "-o", f"size={size_mb}m", "raftpay-drill", str(folder))


def unmount(folder: Path) -> None:
    _run("umount", str(folder))


class NetworkPartitions:
    """Cuts and restores the network paths between nodes. `hosts` gives each node's IP address by name."""

    def __init__(self, hosts: dict[str, str]) -> None:
        self._hosts = hosts
        # The (sender, receiver) pairs whose packets are being dropped.
        self._cut_links: set[tuple[str, str]] = set()

    def cut(self, sender: str, receiver: str) -> None:
        """Drop every packet from `sender` to `receiver`. Packets in the other direction still arrive."""
        if (sender, receiver) not in self._cut_links:
            self._rule("add", sender, receiver)
            self._cut_links.add((sender, receiver))

    def isolate(self, name: str) -> None:
        """Drop all packets between this node and every other node, in both directions."""
        for sender, receiver in permutations(self._hosts, 2):
            if name in (sender, receiver):
                self.cut(sender, receiver)

    def heal(self) -> None:
        for sender, receiver in sorted(self._cut_links):
            self._rule("del", sender, receiver)
        self._cut_links.clear()

    def _rule(self, verb: str, sender: str, receiver: str) -> None:
        _run("ip", "rule", verb, "pref", "10", "from", self._hosts[sender], "to", self._hosts[receiver], "blackhole")


def _run(*command: str) -> None:
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode != 0:
        raise LocalClusterError(f"`{' '.join(command)}` failed: {done.stderr.strip()}")
