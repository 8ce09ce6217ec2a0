"""Finds free TCP ports on loopback for the nodes of a local cluster.

A node keeps its port across restarts, so the port must still be free after the node has been down for a while. That
rules out the ephemeral ports that the kernel assigns by itself. While the node is down, any outgoing connection could
take such a port, and a peer that keeps dialling it ends up connected to itself. So ports are taken from below the
ephemeral range, and tested by binding.
"""

import os
import random
from collections import deque
from contextlib import ExitStack
from functools import cache
from pathlib import Path
from typing import Final

from raftpay.errors import ConfigError
from raftpay.support.wire.sockets import try_reserve_port

_EPHEMERAL_RANGE: Final = Path("/proc/sys/net/ipv4/ip_local_port_range")
_PORT_MIN: Final = 10_000
# Ports are taken from below the ephemeral range only if there are at least this many there.
_RANGE_MIN: Final = 2_000
# Otherwise the kernel is asked for a port, at most this many times.
_TRIES: Final = 2_000
# The ports are divided into this many interleaved shares, and each process uses one share.
_SHARES: Final = 16
LOOPBACK: Final = "127.0.0.1"
# The ports that were returned recently. They are tried last, because a port also looks free while its node is down.
_recent: Final[deque[int]] = deque(maxlen=256)


def free_ports(count: int) -> list[int]:
    """Return `count` different loopback ports that are free now, in ascending order."""
    ephemeral_start = _ephemeral_low()
    # If the ephemeral range covers nearly all ports, bind to port 0 and let the kernel choose.
    candidates = iter([0] * _TRIES)
    if ephemeral_start - _PORT_MIN >= _RANGE_MIN:
        own_share = _claim_share(os.getpid(), ephemeral_start)
        shuffled = random.SystemRandom().sample(own_share, len(own_share))
        recent = set(_recent)
        # False sorts before True, so the recently returned ports come last.
        candidates = iter(sorted(shuffled, key=lambda port: port in recent))
    with ExitStack() as held:
        # Every port stays bound until the last is found, so that no port is returned twice.
        ports: list[int] = []
        for candidate in candidates:
            bound = try_reserve_port(LOOPBACK, candidate)
            if bound is not None:
                held.enter_context(bound)
                ports.append(bound.getsockname()[1])
            if len(ports) == count:
                _recent.extend(ports)
                return sorted(ports)
    raise ConfigError(f"found only {len(ports)} free ports of {count} on {LOOPBACK}")


def fixed_ports(base_port: int, nodes: int) -> list[tuple[int, int]]:
    """Return each node's (peer, client) ports, from base+1 and base+101 up. Raises ConfigError if one is taken."""
    highest = base_port + 100 + nodes
    if base_port < 1 or highest > 65535:
        raise ConfigError(
            f"base port {base_port}: expected 1 to {65535 - 100 - nodes}, since ports up to +{100 + nodes} are used"
        )
    pairs = [(base_port + number, base_port + 100 + number) for number in range(1, nodes + 1)]
    with ExitStack() as held:
        for port in (port for pair in pairs for port in pair):
            bound = try_reserve_port(LOOPBACK, port)
            if bound is None:
                raise ConfigError(f"port {port} on {LOOPBACK} is in use or not allowed: choose another base port")
            held.enter_context(bound)
    return pairs


def free_pairs(nodes: int) -> list[tuple[int, int]]:
    """Return a free peer port and a free client port for each node."""
    ports = free_ports(2 * nodes)
    return list(zip(ports[:nodes], ports[nodes:], strict=True))


@cache
def _claim_share(pid: int, ephemeral_start: int) -> range:
    """Return a share of the ports that no other running process has claimed, or any share if all are claimed.

    A port looks free until its node has started, so two processes with the same share could both choose it. A process
    claims a share by keeping the share's last port reserved until it exits.
    """
    shares = [range(_PORT_MIN + (pid + offset) % _SHARES, ephemeral_start, _SHARES) for offset in range(_SHARES)]
    for share in shares:
        if (claim := try_reserve_port(LOOPBACK, share[-1])) is not None:
            claim.detach()
            return share
    return shares[0]


def _ephemeral_low() -> int:
    """Return the lowest port of the kernel's ephemeral range."""
    try:
        return int(_EPHEMERAL_RANGE.read_text().split()[0])
    except OSError, ValueError, IndexError:
        # This is where Linux begins its ephemeral ports by default. Other systems begin higher.
        return 32_768
