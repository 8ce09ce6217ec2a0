"""Shares the process's limit of open files between the node's own files and the connections that others open.

A node that cannot open its next journal segment must stop, so callers never get the descriptors it needs for that.

Rate limit for log lines that anybody can cause: the first event is logged at once, the others are counted.

Used wherever a stranger's behaviour would write to the log.
"""

import resource
from contextlib import suppress
from typing import Final

from raftpay.errors import ConfigError

FILES_MIN: Final = 256
# 64 lookup files, 64 unidentified peers, and 64 for journal segments, snapshots, peers, backups and the event loop.
_OWN_FILES: Final = 192
# With TLS there are three kinds of unidentified callers: in a handshake at either port, and before their login.
_CALLER_KINDS: Final = 3
_CALLER_SHARE: Final = 16
# Lookup files beyond those 64. Each takes about 10 kB of memory.
_SPARE_FILES_MAX: Final = 960
# macOS reports no hard limit but refuses a soft one above kern.maxfilesperproc. The last is its OPEN_MAX.
_FALLBACKS: Final = (65_536, 24_576, 10_240)


def raise_file_limit() -> int:
    """Raise the limit of open files as far as the system lets us. Returns the limit."""
    allowed, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    for wanted in (most, *(number for number in _FALLBACKS if number > allowed)):
        with suppress(ValueError, OSError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, most))
            return _number(wanted)
    return _number(allowed)


def unauthenticated_max(wanted: int) -> int:
    """How many unidentified callers of one kind may be connected: `wanted`, or fewer under a low limit."""
    return min(wanted, _number(resource.getrlimit(resource.RLIMIT_NOFILE)[1]) // _CALLER_SHARE)


def clients_max(files_max: int, *, has_tls: bool) -> int:
    """How many clients may be connected under this limit. Raises ConfigError if it is too low to run a node."""
    if files_max < FILES_MIN:
        raise ConfigError(
            f"this process may open {files_max} files, and a node needs at least {FILES_MIN}. Raise the hard limit: "
            "LimitNOFILE=65536 under systemd, --ulimit nofile=65536 for a container, `ulimit -n 65536` in a shell"
        )
    callers = _CALLER_KINDS * unauthenticated_max(files_max // _CALLER_SHARE) if has_tls else 0
    return files_max - _OWN_FILES - callers


def spare_files(connections_max: int) -> int:
    """How many more lookup files may stay open: up to half of what so many clients leave."""
    files_max = max(FILES_MIN, _number(resource.getrlimit(resource.RLIMIT_NOFILE)[0]))
    return max(0, min(_SPARE_FILES_MAX, (clients_max(files_max, has_tls=True) - connections_max) // 2))


def _number(limit: int) -> int:
    return 2**31 if limit == resource.RLIM_INFINITY else limit


TOLD_EVERY_S: Final = 60.0


class LogThrottle:
    """Events of one kind. Times are on the caller's clock, in seconds."""

    def __init__(self) -> None:
        self._next_s = float("-inf")
        self._untold = 0

    def should_log(self, now_s: float) -> bool:
        """Count an event. Returns whether to log it by itself."""
        if now_s >= self._next_s and not self._untold:
            self._next_s = now_s + TOLD_EVERY_S
            return True
        self._untold += 1
        return False

    def take_suppressed_count(self, now_s: float) -> int:
        """The number of events since the last line if it is time to log it, else 0. Call it regularly."""
        if now_s < self._next_s:
            return 0
        untold, self._untold = self._untold, 0
        self._next_s = now_s + TOLD_EVERY_S if untold else self._next_s
        return untold
