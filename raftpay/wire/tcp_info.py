"""Asks Linux about a connection that has waited, so that no work is done for a caller that has gone.

On other systems, every connection seems new and established.
"""

import contextlib
import socket
import struct
import sys
from typing import Final, NamedTuple

# The fields tcpi_state, tcpi_unacked and tcpi_last_data_sent of struct tcp_info, and two of its states.
_TCP_INFO: Final = struct.Struct("=B23xI16xI")
ESTABLISHED: Final = 1
CLOSE_WAIT: Final = 8


class TcpInfo(NamedTuple):
    state: int = ESTABLISHED
    # Of a listening socket: how many connections wait to be accepted.
    queued: int = 0
    # Of a connection on which we have sent nothing: how long ago it was made.
    age_s: float = 0.0


def tcp_info(of: socket.socket) -> TcpInfo:
    if sys.platform == "linux":
        with contextlib.suppress(OSError):
            state, queued, age_ms = _TCP_INFO.unpack(of.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size))
            return TcpInfo(state, queued, age_ms / 1000)
    return TcpInfo()
