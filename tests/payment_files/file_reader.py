"""Reads bytes as `pay` does, without a cluster."""

import tempfile
from pathlib import Path

from raftpay.payment_files import PayOptions
from raftpay.payment_files.checking import copy_of, form_of
from raftpay.payment_files.formats import source_of


def read(data, **options):
    """The batches of a file f.csv."""
    with tempfile.TemporaryDirectory() as folder:
        given = PayOptions(Path(folder, "f.csv"), **options)
        given.path.write_bytes(data)
        with copy_of(given) as copy:
            return list(source_of(copy, given).batches(form_of(given, "test")))


def events(batches):
    return [event for batch in batches for event in batch.events]


def rejections(batches):
    return [rejection for batch in batches for rejection in batch.rejections]
