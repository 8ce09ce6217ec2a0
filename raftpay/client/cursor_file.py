"""A reader's place in the change stream, kept in a file. For `raftpay tail` and the relay."""

from pathlib import Path

from raftpay.drafts import replace_atomically
from raftpay.errors import ConfigError


def saved_cursor(path: Path) -> str:
    """Returns "" if there is no file. Raises ConfigError."""
    try:
        cursor = path.read_text(errors="replace").strip()
    except FileNotFoundError:
        return ""
    except OSError as error:
        raise ConfigError(f"the cursor file {path} cannot be read: {error.strerror}") from error
    if not cursor:
        raise ConfigError(f"the cursor file {path} is empty. Write into it where to begin: a cursor, start or end")
    return cursor


def save_cursor(path: Path, cursor: str) -> None:
    """A crash leaves the old cursor or the new one. Raises ConfigError."""
    try:
        with replace_atomically(path) as file:
            file.write(f"{cursor}\n".encode())
    except OSError as error:
        raise ConfigError(
            f"the cursor file {path} cannot be written: {error.strerror}. It should say {cursor}"
        ) from error
