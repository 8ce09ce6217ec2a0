"""The lines that `tail --json` fills in from columns are those that it would write for the single events."""

import io
from contextlib import redirect_stdout

from hypothesis import given
from hypothesis import strategies as st

from raftpay.model import Change
from raftpay.model.change_feed import PackedPage, TransferColumns
from raftpay.model.fields import encode_metadata
from raftpay.model.flags import ADJUST, KEEP_REST, LINKED, PENDING, VOID
from raftpay_cli.output import escape_json, json_lines
from raftpay_cli.payments.tail_json import TEMPLATE_EVENTS_MIN, change_json, event_lines

COUNT = TEMPLATE_EVENTS_MIN + 8
TEXTS = st.text('",\\{}: %\n\x7f\u202eü漢1', max_size=4)
NUMBERS = st.integers(0, 2**63 - 1)
PLAIN = {"kind": "transfer.made", "flags": 0, "is_linked": False, "value_date": 0}
# Each of these changes what is derived for a line.
UNUSUAL = [
    {"kind": "hold.placed", "flags": PENDING},
    {"kind": "hold.placed", "flags": PENDING | KEEP_REST},
    {"kind": "hold.voided", "flags": VOID | ADJUST},
    {"flags": LINKED, "is_linked": True},
    {"is_linked": True},
    {"value_date": 20_000},
    {"currency": "XXX", "debit_account": "raftpay:files", "credit_account": "raftpay:runs"},
]


@st.composite
def transfer_columns(draw) -> TransferColumns:
    def column(cells):
        """Draw a column with one value, or with a few in turn."""
        values = draw(st.lists(cells, min_size=1, max_size=3))
        return [values[place % len(values)] for place in range(COUNT)]

    columns = {name: [value] * COUNT for name, value in PLAIN.items()}
    columns |= {name: column(TEXTS) for name in ("cursor", "id", "reference", "target_id", "by", "transaction_id")}
    columns |= {name: column(NUMBERS) for name in ("amount", "code", "timeout_s", "timestamp", "hold_total")}
    columns |= {f"{side}_account": column(TEXTS.map(side.__add__)) for side in ("debit", "credit")}
    columns["currency"] = column(st.sampled_from(["EUR", "POINTS"]))
    columns["metadata"] = column(st.dictionaries(TEXTS, TEXTS, max_size=2).map(encode_metadata))
    for place, cells in draw(st.dictionaries(st.integers(0, COUNT - 1), st.sampled_from(UNUSUAL))).items():
        for name, cell in cells.items():
            columns[name][place] = cell
    if not any(columns["value_date"]):
        del columns["value_date"]
    return TransferColumns(sequence=[*range(2, 2 + COUNT)], balances=[column(NUMBERS) for _ in range(8)], **columns)


@given(transfer_columns(), st.sampled_from(["utf-8", "ascii"]))
def test_the_lines_of_columns_are_those_of_their_events(columns, encoding):
    others = [Change(sequence, "7-1-0", "admin.acted", 1, act="a\nb") for sequence in (1, 2 + COUNT)]
    page = PackedPage(others, "7-1-0", is_end=True, columns=[columns])

    with redirect_stdout(io.TextIOWrapper(io.BytesIO(), encoding)):
        assert escape_json("\n".join(event_lines(page))) == json_lines(map(change_json, page.unpacked().items))
