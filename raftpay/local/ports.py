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
from pathlib import Path
from typing import Final

from raftpay.errors import ConfigError
from raftpay.wire.sockets import try_reserve_port

_EPHEMERAL_RANGE: Final = Path("/proc/sys/net/ipv4/ip_local_port_range")
_LOWEST: Final = 10_000
_RANGE_MIN: Final = 2_000
_TRIES: Final = 2_000
_SHARES: Final = 16
LOOPBACK: Final = "127.0.0.1"
# The ports that were returned recently. They are tried last, because a port also looks free while its node is down.
_recent: Final[deque[int]] = deque(maxlen=256)


def free_ports(count: int) -> list[int]:
    """Return `count` different loopback ports that are free now, in ascending order."""
    below = _ephemeral_low()
    # If the ephemeral range covers nearly all ports, bind to port 0 and let the kernel choose.
    candidates = iter([0] * _TRIES)
    if below - _LOWEST >= _RANGE_MIN:
        # Each process uses only every 16th port, offset by its pid, so that parallel runs rarely pick the same one.
        own_share = range(_LOWEST + os.getpid() % _SHARES, below, _SHARES)
        candidates = iter(sorted(random.SystemRandom().sample(own_share, len(own_share)), key={*_recent}.__contains__))
    with ExitStack() as held:
        # Every port stays bound until the last is found, so that no port is returned twice.
        found: list[int] = []
        for candidate in candidates:
            bound = try_reserve_port(LOOPBACK, candidate)
            if bound is not None:
                held.enter_context(bound)
                found.append(bound.getsockname()[1])
            if len(found) == count:
                _recent.extend(found)
                return sorted(found)
    raise ConfigError(f"found only {len(found)} free ports of {count} on {LOOPBACK}")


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


def _ephemeral_low() -> int:
    try:
        return int(_EPHEMERAL_RANGE.read_text().split()[0])
    except (OSError, ValueError, IndexError):
        # This is where Linux begins its ephemeral ports by default. Other systems begin higher.
        return 32_768
