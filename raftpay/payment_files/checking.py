"""Parses and validates all lines of a file before the first one is sent. This needs no cluster.

intake.py calls `check_lines` for each pass over a file. A *form* turns a line into a transfer or an account (forms.py),
and `is_lenient` marks a call through legacy_api.py, which accepts empty ids and any currency.
"""

import asyncio
from collections.abc import Callable, Iterable
from typing import cast

from raftpay.errors import ConfigError
from raftpay.ledger import Transfer
from raftpay.payment_files.formats.source import LineSource
from raftpay.payment_files.forms import AccountForm, Form, MakeId, PaymentForm
from raftpay.payment_files.ids import LegacyIds, SeenIds
from raftpay.payment_files.lines import LineBatch
from raftpay.payment_files.options import Noun, PayOptions
from raftpay.payment_files.spool import CheckedBatches, FileCopy, copy_file
from raftpay.payment_files.summary import Summary


class MalformedError(ConfigError):
    """The file has malformed lines, and --skip-malformed was not given."""


def form_of(
    options: PayOptions,
    run: str = "",
    make_id: MakeId | None = None,
    number: Callable[[int], int] = int,
) -> Form:
    """Return the parser for the file's rows.

    A line without an id gets the id RUN:NUMBER. `run` is that prefix, or "" if the file is only validated, and `number`
    maps the line's number to NUMBER. If `make_id` is given, it makes those ids instead.
    """
    own_currencies = None if options.is_lenient else {*options.own_currencies, *options.exponents}
    if options.noun is Noun.ACCOUNTS:
        return AccountForm(own_currencies, options.exponents)
    if options.is_lenient and not run:
        # The file is only being validated. Lenient mode allows empty id fields, so they get placeholder ids.
        make_id = LegacyIds("").id_of
    has_key = bool(options.layout.key_columns)
    return PaymentForm(run, own_currencies, options.exponents, make_id, number, has_key=has_key)


def copy_of(options: PayOptions) -> FileCopy:
    """Make a private copy of the input file, so that it cannot change between two passes."""
    return copy_file(options.path, options.report_path.parent)


async def check_lines(
    source: LineSource, form: Form, on_batch: Callable[[LineBatch], None] | None = None
) -> CheckedBatches:
    """Parse all lines into batches in a temporary file. Raises ConfigError for malformed lines unless told to skip.

    `on_batch` is called with each batch of payments before the batch is stored, and may change the payments' ids.
    Only if it is given does the result get a sketch: the checksums by which the payments are compared with other files.
    """
    options = source.options
    checked = CheckedBatches(options.noun, options.report_path.parent)
    # This summary only counts the malformed lines, and keeps the first ones.
    malformed = Summary()
    seen = SeenIds()
    try:
        for batch in source.batches(form):
            if on_batch is not None:
                on_batch(batch)
                checked.sketch.add(cast("list[Transfer]", batch.events))
            checked.add(batch)
            if source.has_ids and options.noun is Noun.PAYMENTS:
                seen.add(event.id for event in batch.events)
            malformed.count_rejections(batch.rejections)
            # Yield to the event loop, so that a long file does not delay Ctrl-C.
            await asyncio.sleep(0)
        # The rejections of an ISO 20022 message (`is_message`) are payments that are not due or have expired, and keep
        # no other from being sent. A malformed payment has already refused the whole message while it was read.
        if malformed.rejected and not (options.skips_malformed or source.is_message):
            first = malformed.first_rejections[0]
            lines = "1 malformed line" if malformed.rejected == 1 else f"{malformed.rejected:,} malformed lines"
            raise MalformedError(
                f"{options.path} has {lines}, and nothing was sent. The first is line "
                f"{first.line}: {first.reason}. `--check` lists them; --skip-malformed sends the others. "
                "If you correct a file that may be partly paid, keep its name, by which it is recognised"
            )
        # `seen` has only hashes. `refuse_repeated` compares the ids themselves, and returns if all are different.
        if seen.is_repeated():
            refuse_repeated(checked, options)
    except BaseException:
        checked.close()
        raise
    checked.malformed = malformed.rejected
    checked.made_ids = form.made_ids
    return checked


def refuse_repeated(batches: Iterable[LineBatch], options: PayOptions) -> None:
    """Raise ConfigError if two lines have the same id or key. The ledger would pay one, and report both as paid."""
    first_line_by_id: dict[str, int] = {}
    for batch in batches:
        for event, line in zip(batch.events, batch.lines, strict=True):
            first = first_line_by_id.setdefault(event.id, line)
            if first == line:
                continue
            if options.layout.key_columns:
                raise ConfigError(
                    f"{options.path}: lines {first} and {line} have the same key, and nothing was sent. Blanks, case "
                    "and leading zeros do not count. If both mean one payment, remove one of them. If they are two, "
                    "give the one that is not paid yet a key of its own, such as 1017/2, and keep that key in every "
                    "later file under this --run name"
                )
            raise ConfigError(
                f"{options.path}: lines {first} and {line} have the same id, {event.id}, and nothing was sent. "
                "If both mean one payment, remove one of them. Only if they are two, give each its own id"
            )
