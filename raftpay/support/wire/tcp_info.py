"""Reads the kernel's statistics of a TCP socket, with Linux's TCP_INFO option.

Servers use them to notice clients that gave up while they waited, nodes to size their send buffers, and clients to tell
a slow upload from a silent node. On other systems, or if the call fails, the defaults of `TcpInfo` describe a new,
established connection.
"""

__lazy_modules__ = ["asyncio"]

import asyncio
import contextlib
import fcntl
import socket
import struct
import sys
import termios
from typing import Final, NamedTuple

# Picks five fields out of `struct tcp_info` in linux/tcp.h, and skips the bytes between them: tcpi_state, tcpi_unacked,
# tcpi_last_data_sent, tcpi_total_retrans and tcpi_delivery_rate. They become the fields of `TcpInfo`, in that order.
_TCP_INFO: Final = struct.Struct("=B23xI16xI52xI56xQ")
# Linux's numbers for two TCP states. In CLOSE_WAIT, the other side has closed its end.
ESTABLISHED: Final = 1
CLOSE_WAIT: Final = 8


class TcpInfo(NamedTuple):
    state: int = ESTABLISHED
    # Only for a listening socket: how many connections wait to be accepted. Linux reports that in tcpi_unacked.
    queued: int = 0
    # The time since we last sent data. If we have sent nothing yet, that is the age of the connection.
    age_s: float = 0.0
    retransmits: int = 0
    delivery_rate_bytes_s: int = 0


def tcp_info(tcp_socket: socket.socket) -> TcpInfo:
    if sys.platform == "linux" and hasattr(socket, "TCP_INFO"):
        with contextlib.suppress(OSError):
            raw_info = tcp_socket.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)
            # Older kernels lack the later fields, and QEMU returns only four bytes.
            state, queued, age_ms, retransmits, rate_bytes_s = _TCP_INFO.unpack(raw_info.ljust(_TCP_INFO.size, b"\0"))
            # No TCP state has the number 0, so 0 means that the system has not filled in the field.
            return TcpInfo(state or ESTABLISHED, queued, age_ms / 1000, retransmits, rate_bytes_s)
    return TcpInfo()


def unacknowledged_bytes(transport: asyncio.WriteTransport) -> int:
    """Return how much of what was written the other host has yet to acknowledge. Only Linux tells the kernel's part."""
    in_kernel = 0
    if sys.platform == "linux" and (tcp_socket := transport.get_extra_info("socket")) is not None:
        with contextlib.suppress(OSError):
            (in_kernel,) = struct.unpack("i", fcntl.ioctl(tcp_socket.fileno(), termios.TIOCOUTQ, bytes(4)))
    return transport.get_write_buffer_size() + in_kernel
