"""The immutable files that belong to a state, and lists of them.

A snapshot names the files that its state needs. History only grows, so the older files are named in lists, which are
immutable files as well: a snapshot names the lists and the newest files, and stays small.
"""

import hashlib
from collections.abc import Iterable, Iterator
from typing import Annotated, Final

import msgspec
from crc32c import crc32c

from raftpay.errors import CorruptionError
from raftpay.storage.disk import Disk
from raftpay.storage.files import read_whole

LIST_SUFFIX: Final = ".list"


class StateFile(msgspec.Struct, frozen=True, array_like=True):
    """An immutable file that belongs to the state, by its path in the data directory.

    digest: SHA-256 of its content. Only files of the archive are accepted in a peer's list.
    """

    name: Annotated[str, msgspec.Meta(pattern=r"^archive/[0-9A-Za-z][0-9A-Za-z._-]*$")]
    size_bytes: int
    digest: bytes


_decoder: Final = msgspec.msgpack.Decoder(list[StateFile])


def encode_list(files: list[StateFile]) -> bytes:
    body = msgspec.msgpack.encode(files)
    return crc32c(body).to_bytes(4, "little") + body


def decode_list(name: str, data: bytes) -> list[StateFile]:
    """Raises CorruptionError."""
    if crc32c(data[4:]) != int.from_bytes(data[:4], "little"):
        raise CorruptionError(f"{name}: the crc is wrong")
    return _decoder.decode(data[4:])


def expand_file_lists(disk: Disk, files: Iterable[StateFile]) -> Iterator[tuple[StateFile, bool]]:
    """The files, each list followed by those that it names, and whether they are here. A corrupt list is not.

    Nor is one that another node has made of its own copies, unless they are all here: copies of the same rows may
    differ, and those that it names can perhaps be had from nobody.
    """
    for file in files:
        is_here, listed = disk.exists(file.name), list[tuple[StateFile, bool]]()
        if is_here and file.name.endswith(LIST_SUFFIX):
            try:
                data = read_whole(disk, file.name)
                listed = [(each, disk.exists(each.name)) for each in decode_list(file.name, data)]
                is_here = hashlib.sha256(data).digest() == file.digest or all(found for _, found in listed)
            except CorruptionError:
                is_here = False
        yield file, is_here
        yield from listed if is_here else ()


def first_to_fetch(lacking: list[StateFile]) -> list[StateFile]:
    """The lists, if any are lacking: they name older files, and a node can use no file before it has the older ones."""
    return [file for file in lacking if file.name.endswith(LIST_SUFFIX)] or lacking
