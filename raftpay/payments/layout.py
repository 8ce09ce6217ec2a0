"""What a person says about a table that cannot be seen from the table itself: by options, or in a profile."""

import codecs
import tomllib
from pathlib import Path
from typing import Literal

import msgspec

from raftpay.errors import ConfigError


class Layout(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The keys of a profile, and the options of the same names. Whatever is empty is decided from the file.

    map: our column -> its name in the file, or its number from 1. A minus before it negates an amount.
    set: our column -> its value on every line.
    decimal: the mark before the decimals. encoding: a name that Python knows. sheet: of a workbook.
    complete: the file is whole, although its last line has no line break.
    ignore: columns that make no difference; ignore_columns: none does that is not used.
    hidden: what to do with the hidden rows of a workbook.
    """

    map: dict[str, str | int] = {}
    set: dict[str, str | int] = {}
    decimal: Literal["", ".", ","] = ""
    encoding: str = ""
    sheet: str = ""
    complete: bool = False
    ignore_columns: bool = False
    ignore: tuple[str, ...] = ()
    hidden: Literal["", "skip", "read"] = ""

    @property
    def meaning(self) -> str:
        """What makes other payments of the same bytes, as text; "" if nothing does."""
        said = (
            self.map,
            self.set,
            self.decimal,
            self.encoding,
            self.sheet,
            *(["skip"] if self.hidden == "skip" else []),
        )
        return msgspec.json.encode(said, order="sorted").decode() if any(said) else ""

    def check(self) -> None:
        """Raises ConfigError for an unknown encoding, or for options that are not text."""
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
    """Raises ConfigError."""
    try:
        return msgspec.convert(tomllib.loads(path.read_text(encoding="utf-8-sig")), Layout)
    except OSError as error:
        raise ConfigError(f"the profile {path} cannot be read: {error.strerror}") from error
    except (ValueError, msgspec.ValidationError) as error:
        raise ConfigError(
            f"{path} is not a profile: {error}. Expected TOML in UTF-8 with some of the keys "
            f'{", ".join(Layout.__struct_fields__)}, like map.amount = "Betrag"'
        ) from error
