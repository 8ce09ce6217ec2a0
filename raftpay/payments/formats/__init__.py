"""The formats of files. Each is recognised by its content, never by its name, and becomes a Source (source.py).

To add one, subclass Source and add a row to FORMATS. The check, the register and the workers are the same for all.
"""

from collections.abc import Callable
from typing import Final, NamedTuple

from raftpay.payments.formats.source import LineSource
from raftpay.payments.formats.table import open_text
from raftpay.payments.formats.workbook import is_workbook, open_workbook
from raftpay.payments.iso20022.source import MessageSource
from raftpay.payments.iso20022.xml_parser import is_xml
from raftpay.payments.options import PayOptions
from raftpay.payments.spool import FileCopy

HEAD_BYTES: Final = 4096


class FileFormat(NamedTuple):
    """recognises: is given the first HEAD_BYTES of a file. open: raises ConfigError if the whole file is unusable."""

    recognises: Callable[[bytes], bool]
    open: Callable[[FileCopy, PayOptions], LineSource]


# The first that recognises a file reads it.
FORMATS: Final = (
    FileFormat(is_xml, MessageSource),
    FileFormat(is_workbook, open_workbook),
    FileFormat(lambda _: True, open_text),
)


def source_of(copy: FileCopy, options: PayOptions) -> LineSource:
    """Raises ConfigError if the file as a whole is unusable."""
    copy.file.seek(0)
    head = copy.file.read(HEAD_BYTES)
    copy.file.seek(0)
    source = next(each for each in FORMATS if each.recognises(head)).open(copy, options)
    return (options.is_lenient and source.legacy_reading()) or source
