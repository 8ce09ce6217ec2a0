"""Defines the options, given on the command line or in a TOML profile, that tell `raftpay pay` how to read a table."""

import codecs
import tomllib
from pathlib import Path
from typing import Literal

import msgspec

from raftpay.errors import ConfigError


class Layout(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Tells `raftpay pay` how to read a table. Whatever is left empty is detected from the file.

    The fields are the keys of a profile, and the command-line options of the same names.
    """

    # Maps one of raftpay's columns to its name in the file, or its number from 1. A leading minus negates an amount.
    map: dict[str, str | int] = {}
    # Maps one of raftpay's columns to a value that applies to every line.
    set: dict[str, str | int] = {}
    # The mark before the decimals.
    decimal: Literal["", ".", ","] = ""
    # The name of an encoding that Python knows.
    encoding: str = ""
    # The sheet to read from a workbook.
    sheet: str = ""
    # Declares that the file is whole, although its last line has no line break.
    complete: bool = False
    # Whether to ignore all unused columns. `ignore` names single columns to ignore.
    ignore_columns: bool = False
    ignore: tuple[str, ...] = ()
    # What to do with the hidden rows of a workbook.
    hidden: Literal["", "skip", "read"] = ""

    @property
    def meaning(self) -> str:
        """The options that can make the same bytes mean different payments, encoded as text; "" if none is set."""
        options = (
            self.map,
            self.set,
            self.decimal,
            self.encoding,
            self.sheet,
            *(["skip"] if self.hidden == "skip" else []),
        )
        return msgspec.json.encode(options, order="sorted").decode() if any(options) else ""

    def check(self) -> None:
        """Raise ConfigError for an unknown encoding, or for options that contain bytes that are not text."""
        try:
            assert self.meaning is not None
        except UnicodeError as error:
            raise ConfigError("--map, --set or --sheet has bytes that are not text in this locale") from error
        try:
            b"\0\0\0\0".decode(self.encoding or "utf-8")
            codecs.getincrementaldecoder(self.encoding or "utf-8")("surrogateescape").decode(b"")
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
