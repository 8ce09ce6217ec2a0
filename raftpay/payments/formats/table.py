"""A table: a header, and a line for each payment or account."""

from collections.abc import Iterator

from raftpay.errors import ConfigError
from raftpay.payments.formats.records import Record, Records
from raftpay.payments.formats.source import Source
from raftpay.payments.forms import AccountForm, Form, LineError, PaymentForm, malformed, read_header
from raftpay.payments.kept import Copy
from raftpay.payments.lines import Line, Rejection
from raftpay.payments.options import Noun, PayOptions


class Table(Source):
    def __init__(self, copy: Copy, options: PayOptions) -> None:
        super().__init__(copy, options)
        name, form = str(options.path), AccountForm() if options.noun is Noun.ACCOUNTS else PaymentForm("")
        header = next(Records(copy.file, name), None)
        if header is None:
            columns = ",".join(form.required)
            raise ConfigError(
                f"{name} is empty: expected a header line like {columns}, and a line for each of the {form.noun}"
            )
        if header.problem:
            raise ConfigError(f"{name}, line {header.line}, the header: {header.problem}")
        if not (copy.is_terminated or options.is_lenient):
            raise ConfigError(
                f"{name} may be truncated: line {copy.lines} has no line break at its end. If the file is complete, "
                "add one. Nothing was sent"
            )
        self._columns = read_header(form, header.fields, name, may_ignore_columns=options.may_ignore_columns)
        self.has_ids = "id" in self._columns
        self._nameless = [place for place, name in enumerate(header.fields) if not name.strip()]

    def read(self, form: Form) -> Iterator[Line]:
        self.copy.file.seek(0)
        records = Records(self.copy.file, self.name)
        next(records)
        return (self._line(record, form) for record in records)

    def _line(self, record: Record, form: Form) -> Line:
        fields: dict[str, str] = {}
        try:
            if record.problem:
                raise malformed(record.problem)
            if len(record.fields) != len(self._columns):
                found, expected = len(record.fields), len(self._columns)
                hint = ": put a field that has a comma in double quotes" if found > expected else ""
                raise malformed(f"it has {found} fields, the header has {expected}{hint}")
            if stray := next((text for place in self._nameless if (text := record.fields[place].strip())), ""):
                raise malformed(f"{stray[:40]!r} is in a column without a name: put a field that has a comma in quotes")
            fields = {name: text for name, text in zip(self._columns, record.fields, strict=True) if name}
            return record.line, form.event(fields, record.line)
        except LineError as error:
            given_id = fields.get("id", "").strip()[:64]
            return record.line, Rejection(record.line, given_id, error.result, error.iso_reason, error.reason)
