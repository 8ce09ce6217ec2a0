"""Defines the options, given on the command line or in a TOML profile, that tell `raftpay pay` how to read a table.

A *table* is a CSV file or a workbook. A *profile* is a file that saves these options, such as map.amount = "Betrag".
"""

import tomllib
from pathlib import Path
from typing import Literal

import msgspec

from raftpay.errors import ConfigError


class Layout(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Tells `raftpay pay` how to read a table. Whatever is left empty, except the encoding, is detected.

    The fields are the keys of a profile, and the command-line options of the same names.
    """

    # Maps a column that raftpay expects to the name or the number (from 1) of the file's column that supplies it. A
    # minus before the name or number negates the amounts.
    map: dict[str, str | int] = {}
    # Maps a column that raftpay expects to a constant value, which is used for every line.
    set: dict[str, str | int] = {}
    # The decimal separator of the amounts.
    decimal: Literal["", ".", ","] = ""
    # The file's character encoding, by a name that Python knows. The default is UTF-8.
    encoding: str = ""
    # The sheet to read from a workbook.
    sheet: str = ""
    # If true, a pipe is accepted although its last line has no line break, which usually means that it was cut off.
    complete: bool = False
    # Whether to ignore every column that raftpay does not use. To ignore only some, list their names in `ignore`.
    ignore_columns: bool = False
    ignore: tuple[str, ...] = ()
    # What to do with the hidden rows of a workbook.
    hidden: Literal["", "skip", "read"] = ""
    # The column or columns that identify a payment under one `PayOptions.run`, each by its name or its number.
    # Only a run's first file needs it.
    key: str | int | tuple[str | int, ...] = ()

    @property
    def key_columns(self) -> tuple[str, ...]:
        """The columns of `key`, whether it gives one or several."""
        given = (self.key,) if isinstance(self.key, str | int) else self.key
        return tuple(str(column) for column in given)

    def check(self) -> None:
        """Raise ConfigError if the encoding is unknown, or if an option contains bytes that are not valid text."""
        try:
            msgspec.json.encode((self.map, self.set, self.encoding, self.sheet))
        except UnicodeError as error:
            raise ConfigError("--map, --set or --sheet has bytes that are not text in this locale") from error
        try:
            # This refuses unknown names, and codecs that are not for text, such as hex. It needs some bytes, since
            # Python decodes b"" without the codec.
            b"\0\0\0\0".decode(self.encoding or "utf-8")
        except (LookupError, ValueError) as error:
            raise ConfigError(
                f"the encoding {self.encoding!r} is unknown: expected a name like windows-1252, gbk or utf-16"
            ) from error


def read_profile(path: Path) -> Layout:
    """Read a Layout from a TOML file. Raises ConfigError if the file is unreadable or invalid."""
    try:
        return msgspec.convert(tomllib.loads(path.read_text(encoding="utf-8-sig")), Layout)
    except OSError as error:
        raise ConfigError(f"the profile {path} cannot be read: {error.strerror}") from error
    except (ValueError, msgspec.ValidationError) as error:
        raise ConfigError(
            f"{path} is not a profile: {error}. Expected TOML in UTF-8 with some of the keys "
            f'{", ".join(Layout.__struct_fields__)}, like map.amount = "Betrag"'
        ) from error
