"""Makes a row that looks like a total count as a payment, if it has already been paid as one.

The reader of a table leaves out the rows that are totals or may be, such as "Total Fuels 650" below 500 and 50. An
earlier release may have judged such a row differently, and paid it. A user who was now told that the row was not sent
would pay it again.

So intake.py calls `mark_paid_rows` before it parses a file. The rows are looked up among the payments of the file's
*run*, which is the ledger's record of paying this version, and among those of its earlier versions.
"""

from collections.abc import Collection, Mapping
from contextlib import closing
from itertools import chain

from raftpay.client import AsyncClient
from raftpay.ledger import Transfer, TransferRecord
from raftpay.payment_files.checking import form_of
from raftpay.payment_files.formats.source import LineSource
from raftpay.payment_files.forms import Form
from raftpay.payment_files.ids import content_of
from raftpay.payment_files.recent_files import lookup_payments
from raftpay.payment_files.register import ITEMS_PER_REQUEST, FileRegister
from raftpay.payment_files.versions import EarlierPayments, RunChoice


async def mark_paid_rows(
    source: LineSource, choice: RunChoice, paid_ids: Mapping[str, str], client: AsyncClient, register: FileRegister
) -> None:
    """Tell `source` which of the rows that it leaves out are paid.

    For a line that another file has paid, `paid_ids` maps the line's own id to the id of that payment.
    """
    # The rows that are left out now, but that another release may have paid.
    candidate_lines = set(chain(*source.disputed)).intersection(source.left_out)
    may_have_paid = choice.run.begun_at or choice.earlier
    if not (candidate_lines and may_have_paid):
        return
    options = source.options
    # Generated ids contain line numbers, which start at 2. So `shift` is 1 for a table without a header.
    form = form_of(options, choice.run.prefix, number=lambda line: line + source.shift)
    rows, unique_contents = _read_as_payments(source, form, candidate_lines)
    with closing(EarlierPayments(options.exponents, has_ids=source.has_ids)) as earlier:
        # With `is_final=False`, the ids that earlier versions have left unpaid are only probed, and are not used up.
        await earlier.read(client, register, choice.earlier, deadline_s=options.patience_s, is_final=False)
        earlier_ids = {
            line: earlier.take(line, row) for line, row in rows.items() if content_of(row) in unique_contents
        }
    # Look up each row under the id that would have paid it: another file's, an earlier version's, or its own.
    ids = []
    for line, row in rows.items():
        ids.append(paid_ids.get(row.id) or earlier_ids.get(line) or row.id)
    records = list[TransferRecord | None]()
    for first in range(0, len(ids), ITEMS_PER_REQUEST):
        records += await lookup_payments(client, ids[first : first + ITEMS_PER_REQUEST], options.patience_s)
    paid_lines = []
    for (line, row), record in zip(rows.items(), records, strict=True):
        # Another file's payment was matched with the row before, and may differ from it, as in its reference.
        if record and (row.id in paid_ids or content_of(record) == content_of(row)):
            paid_lines.append(line)
    source.mark_paid(paid_lines)


def _read_as_payments(source: LineSource, form: Form, lines: Collection[int]) -> tuple[dict[int, Transfer], set[bytes]]:
    """Parse the left-out rows on these `lines` as payments.

    Return the payments by line number, and the `content_of` those whose content no ordinary line has. A subtotal of a
    single line can have that line's content and id, and must not be matched with that line's payment. So a row with the
    id of an ordinary line is omitted.
    """
    rows = {}
    for line, event in source.widest_reading().read(form):
        if line in lines and isinstance(event, Transfer):
            rows[line] = event
    unique_contents = set(map(content_of, rows.values()))
    unique_ids = {row.id for row in rows.values()}
    for _, event in source.read(form):
        if isinstance(event, Transfer):
            unique_contents.discard(content_of(event))
            unique_ids.discard(event.id)
    return {line: row for line, row in rows.items() if row.id in unique_ids}, unique_contents
