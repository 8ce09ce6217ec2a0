"""What a format gives to the check, the register and the workers."""

from abc import ABC, abstractmethod
from collections.abc import Iterator

from raftpay.payments.forms import Form
from raftpay.payments.lines import LineBatch, ParsedLine, batches
from raftpay.payments.options import PayOptions
from raftpay.payments.spool import FileCopy


class LineSource(ABC):
    """A file whose format is known. Its constructor raises ConfigError if the file as a whole is unusable.

    name, content: the register knows it by either. They default to the file's name and the digest of its bytes.
    lines: no line has a higher number. The first payment has 2 or more: ids derive from these numbers.
    has_ids: every payment brings its id.
    is_message: it is checked as a whole, so lines that it rejects do not stop the others (iso20022/source.py).
    understood: how it was read, in a few phrases for people.
    shift: added to the number of a line to make its id, for a file that has a payment on line 1.
    is_read_differently: `legacy_reading` may find other text in a line. Known only after a `read`.
    """

    has_ids = False
    is_message = False
    shift = 0
    is_read_differently = False

    def __init__(self, copy: FileCopy, options: PayOptions) -> None:
        self.copy = copy
        self.options = options
        # The name may be in another encoding than the system's.
        self.name = options.path.name.encode(errors="backslashreplace").decode()
        self.content = copy.content
        self.lines = copy.lines
        self.understood: list[str] = []

    @abstractmethod
    def read(self, form: Form) -> Iterator[ParsedLine]:
        """All lines in order, from the start, in little memory."""

    def legacy_reading(self) -> "LineSource | None":
        """The file as the releases up to 0.2.0 read it, which knew one dialect of CSV; None if they could not."""
        return None

    def position(self) -> int:
        """How many bytes of the file `read` has consumed, for the progress bar."""
        return self.copy.file.tell()

    def batches(self, form: Form) -> Iterator[LineBatch]:
        return batches(self.read(form), self.options.batch, self.position)
