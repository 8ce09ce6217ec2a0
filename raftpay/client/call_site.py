"""Attributes the client's warnings to the application's line, also if the call runs in the client's own thread."""

import sys
import warnings
from contextvars import ContextVar
from typing import Any, Final, NamedTuple


class CallSite(NamedTuple):
    filename: str
    line: int
    module_globals: dict[str, Any]


# Set only in the client's thread, whose stack does not have the application's frames.
BLOCKING_CALL_SITE: Final[ContextVar[CallSite]] = ContextVar("raftpay_call_site")


def find_call_site() -> CallSite:
    """Return the innermost line of this thread that is not raftpay's."""
    frame = sys._getframe(1)
    while frame.f_back and frame.f_globals.get("__name__", "").startswith("raftpay."):
        frame = frame.f_back
    return CallSite(frame.f_code.co_filename, frame.f_lineno, frame.f_globals)


def warn_caller(message: str) -> None:
    site = BLOCKING_CALL_SITE.get(None) or find_call_site()
    warnings.warn_explicit(
        message,
        UserWarning,
        site.filename,
        site.line,
        module=site.module_globals.get("__name__", "<string>"),
        registry=site.module_globals.setdefault("__warningregistry__", {}),
    )
