"""What a format gives to the check, the register and the workers, and what it is told in return."""

from abc import ABC, abstractmethod
from array import array
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final

from raftpay.errors import ConfigError
from raftpay.payments.forms import Form, Why
from raftpay.payments.kept import Copy
from raftpay.payments.lines import Batch, Line, Rejection, batches
from raftpay.payments.options import PayOptions

PAID: Final = Why("paid", None, "It is in the ledger")
UNKNOWN: Final = Why("unknown", None, "It may or may not be in the ledger. Run the same file again")


class DuplicateError(ConfigError):
    """A message has the name of an earlier one, but other payments."""


class Results:
    """What became of each line of a message, in four bytes a line. otherwise: the result of lines not noted."""

    def __init__(self, lines: int, otherwise: Why = UNKNOWN) -> None:
        self._places = array("I", [0]) * (lines + 1)
        self._whys = [otherwise, PAID]
        self._place_of: dict[Why, int] = {}

    def of(self, line: int) -> Why:
        """PAID, UNKNOWN, or why the line was rejected."""
        return self._whys[self._places[line]]

    def note(self, lines: Iterable[int], rejections: Iterable[Rejection]) -> None:
        """The lines are paid, except for the rejected ones."""
        for line in lines:
            self._places[line] = 1
        for rejection in rejections:
            why = Why(rejection.result, rejection.iso_reason, rejection.reason)
            if why not in self._place_of:
                self._place_of[why] = len(self._whys)
                self._whys.append(why)
            self._places[rejection.line] = self._place_of[why]


class Source(ABC):
    """A file whose format is known. Its constructor raises ConfigError if the file as a whole is unusable.

    name, content: the register knows it by either. They default to the file's name and the digest of its bytes.
    lines: no line has a higher number. The first payment has 2 or more: ids derive from these numbers.
    has_ids: every payment brings its id.
    is_message: its name identifies it, as in ISO 20022. So it has no other versions (DuplicateError) and is not
        compared with other files. Lines that it rejects do not stop the others, and a later run may pay them. A payment
        that another message made under the same id counts as paid. Only a message is answered.
    understood: how it was read, in a few phrases for people.
    shift: added to the number of a line to make its id, for a file that has a payment on line 1.
    is_read_differently: `as_before` may find other text in a line. Known only after a `read`.
    """

    has_ids = False
    is_message = False
    shift = 0
    is_read_differently = False

    def __init__(self, copy: Copy, options: PayOptions) -> None:
        self.copy = copy
        self.options = options
        # The name may be in another encoding than the system's.
        self.name = options.path.name.encode(errors="backslashreplace").decode()
        self.content = copy.content
        self.lines = copy.lines
        self.understood: list[str] = []

    @abstractmethod
    def read(self, form: Form) -> Iterator[Line]:
        """All lines in order, from the start, in little memory. Each event comes from `form.event` or `form.admit`."""

    def as_before(self) -> "Source | None":
        """The file as the releases up to 0.2.0 read it, which knew one dialect of CSV; None if they could not."""
        return None

    def position(self) -> int:
        """How many bytes of the file `read` has consumed, for the progress bar."""
        return self.copy.file.tell()

    def batches(self, form: Form) -> Iterator[Batch]:
        return batches(self.read(form), self.options.batch, self.position)

    def answer(self, results: Results) -> Path | None:
        """Write the answer to a message, however its run has ended, and return where. The copy is still open."""
        return None

    def refuse(self, error: ConfigError) -> Path | None:
        """Write the answer to a message of which nothing was sent now, and return where.

        Only a DuplicateError says that it will never be paid. After another error, an earlier run may have paid it.
        """
        return None
