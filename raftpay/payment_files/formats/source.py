"""Defines `LineSource`, the interface through which every file format hands its lines to the rest of `raftpay pay`.

A *line* is one payment or account. A table may also have rows that only add up other rows. Such a *total* is left out.
The rules for recognising totals have changed between releases, so a source also reports the rows on which releases may
disagree. `pay` needs those to recognise a file that another release has paid.

If a file gives no ids, `pay` generates them from the line numbers. A *form* (forms.py) validates the fields of a line,
and turns them into a transfer or an account.
"""

from abc import ABC, abstractmethod
from collections.abc import Collection, Iterator, Sequence
from itertools import count, islice

from raftpay.payment_files.fingerprints import RowsFingerprint
from raftpay.payment_files.forms import Form
from raftpay.payment_files.lines import LineBatch, ParsedLine, Rejection
from raftpay.payment_files.options import PayOptions
from raftpay.payment_files.spool import FileCopy


class LineSource(ABC):
    """The base class of a reader for one file. The constructor raises ConfigError if the whole file is unusable."""

    # Whether every payment has an id that does not depend on the file: one from an id column, or one made from a key.
    has_ids = False
    # The normalised names of the columns of --key, sorted.
    key_names: Sequence[str] = ()
    # Whether the file is an ISO 20022 message. If so, rejected lines never keep the other lines from being sent.
    is_message = False
    # This is added to each line number in generated ids. It is 1 for a table without a header, whose lines then count
    # as if it had one, so that its first payment is number 2.
    shift = 0
    # Whether release 0.2.0's parser (`legacy_reading`) may read some line differently. Known only after `read`.
    is_read_differently = False
    # The line numbers of the rows that are not sent because they are totals, or may be totals.
    left_out: Collection[int] = ()
    # The part of `left_out` that reads like a payment, but may be a total with a wrong amount, such as "Total payments
    # 650" below 500 and 50. Release 0.10.0 paid these rows.
    suspects: Collection[int] = ()
    # The line numbers of payments that are worded like the payment above, such as a second invoice of the firm "Total
    # Energies". Release 0.11.0 took some of them for totals with a wrong amount.
    further_invoices: Collection[int] = ()
    # The number of totals and notes below the header.
    skipped_count = 0
    # The line numbers of the rows that one release may pay and another leave out, in groups of rows that look alike.
    # To recognise a file that another release has paid, `pay` tries reading such groups both as paid and as left out.
    disputed: Sequence[Collection[int]] = ()

    def __init__(self, copy: FileCopy, options: PayOptions) -> None:
        self.copy = copy
        self.options = options
        # The file's name may be in another encoding than the system's, so undecodable bytes are escaped.
        self.name = options.path.name.encode(errors="backslashreplace").decode()
        # The digest by which the ledger's records recognise this file when it is sent again.
        self.content = copy.content
        # An upper bound for the line numbers in this file's generated ids, which start at 2.
        self.lines = copy.lines
        # A few phrases that tell the user how the file was interpreted.
        self.understood: list[str] = []

    @abstractmethod
    def read(self, form: Form) -> Iterator[ParsedLine]:
        """Yield all lines of the file in order, from the start, without holding them in memory."""

    def legacy_reading(self) -> "LineSource | None":
        """Return a reader that parses the file as releases up to 0.2.0 did, or None if they could not read it.

        Those releases knew only one dialect of CSV.
        """
        return None

    def widest_reading(self) -> "LineSource":
        """Return a reader of the same file that also yields the rows that this reader leaves out."""
        return self

    def mark_paid(self, lines: Collection[int]) -> None:
        """Read these of the `left_out` rows as payments from now on, because they have been paid."""
        raise NotImplementedError

    def rows_fingerprint(self) -> RowsFingerprint:
        """Return the fingerprint of a table's rows. Only a format whose lines may lack ids needs this."""
        raise NotImplementedError

    def position(self) -> int:
        """Return how many bytes of the file `read` has consumed, for the progress bar."""
        return self.copy.file.tell()

    def batches(self, form: Form) -> Iterator[LineBatch]:
        """Read the whole file, and yield its valid and its rejected lines in batches that are numbered from 1."""
        lines = self.read(form)
        for number in count(1):
            batch = LineBatch(number)
            for line, event in islice(lines, self.options.batch):
                if isinstance(event, Rejection):
                    batch.rejections.append(event)
                else:
                    batch.events.append(event)
                    batch.lines.append(line)
            if not len(batch):
                return
            batch.position = self.position()
            yield batch
