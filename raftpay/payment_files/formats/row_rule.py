"""The one rule that says whether a row of a table is a payment, no payment, or doubtful.

It applies to a row with an amount that has a word for "total", or no text at all. Any other row with an amount is a
payment. row_looks.py finds a row's `Names` and `Label`, and totals.py the facts that depend on the other rows.
A row that the rule takes for a payment is still doubtful if it may be a wrong total (wrong_totals.py).
"""

from enum import Enum, Flag, auto
from functools import cache
from typing import Final, NamedTuple


class Names(Flag):
    """What a row has in the table's columns for the id, the accounts and the currency."""

    NEW_ACCOUNT = auto()  # another payee than the payment above, or another payer if no column has payees
    SAME_ACCOUNT = auto()  # that account of the payment above, or an account that is spelt like a label
    ID = auto()  # an id, and no account
    UNNEEDED = auto()  # no id and no account, but --set gives what a payment needs
    SET_PAYEE = auto()  # the same, although each payment above names its payee
    ONE_MISSING = auto()  # too little to be sent, but a single forgotten cell would explain that
    MISSING = auto()  # less than that


class Label(Flag):
    """The way in which a row's text suggests a total."""

    EXACT = auto()  # "Total", "Summe:", "Total due (EUR)"
    AMID_TEXT = auto()  # the same beside other text, so that it may be a firm's name
    LEADING = auto()  # "Total Sales", "Total Hygiene"
    LOOSE = auto()  # "Sales total", "Lump sum"
    BARE = auto()  # no text at all


class Sum(Flag):
    """What a row's amount adds up: all lines above it, those since the last total, or those of one account."""

    SEVERAL = auto()
    ONE = auto()  # a single line, as the second of two equal payments does too
    NONE = auto()
    UNKNOWN = auto()  # none, but an amount above is malformed


class Place(Flag):
    """Where a row stands."""

    FRAMED = auto()  # in a table that begins or ends with a row of its kind, and that no grand total checks
    LAST = auto()  # at the end, below payments that look otherwise
    REPEATED = auto()  # directly below a payment with the same label
    OTHER = auto()


class Verdict(Enum):
    PAYMENT = auto()
    # The row is left out and shown. If its sum is `Sum.NONE`, the file is refused.
    TOTAL = auto()
    # The row is reported as malformed.
    DOUBTFUL = auto()


class Facts(NamedTuple):
    names: Names
    label: Label
    sum: Sum
    place: Place


UNSENDABLE: Final = Names.ONE_MISSING | Names.MISSING
NAMELESS: Final = Names.UNNEEDED | Names.SET_PAYEE
JUST_TOTAL: Final = Label.EXACT | Label.AMID_TEXT
ADDS_UP: Final = Sum.SEVERAL | Sum.ONE
_ANY_NAMES: Final = ~Names(0)
_ANY_LABEL: Final = ~Label(0)
_ANY_SUM: Final = ~Sum(0)
_ANYWHERE: Final = ~Place(0)

# The first line that fits decides.
_RULE: Final = (
    # A row that cannot be sent is a total, unless it may be a payment in which something was forgotten.
    (UNSENDABLE,         JUST_TOTAL,      _ANY_SUM,     _ANYWHERE,       Verdict.TOTAL),
    (UNSENDABLE,         Label.BARE,      _ANY_SUM,     Place.LAST,      Verdict.TOTAL),
    (Names.MISSING,      Label.LEADING,   _ANY_SUM,     _ANYWHERE,       Verdict.TOTAL),
    (Names.MISSING,      Label.LOOSE,     ADDS_UP,      _ANYWHERE,       Verdict.TOTAL),
    (Names.ONE_MISSING,  Label.LEADING,   Sum.SEVERAL,  _ANYWHERE,       Verdict.TOTAL),
    (UNSENDABLE,         _ANY_LABEL,      _ANY_SUM,     _ANYWHERE,       Verdict.DOUBTFUL),
    # Where a payment needs no names, only its label and its amount tell it from a total.
    (NAMELESS,           Label.AMID_TEXT, Sum.ONE,      _ANYWHERE,       Verdict.DOUBTFUL),
    (NAMELESS,           JUST_TOTAL,      Sum.UNKNOWN,  _ANYWHERE,       Verdict.DOUBTFUL),
    (NAMELESS,           JUST_TOTAL,      _ANY_SUM,     _ANYWHERE,       Verdict.TOTAL),
    (Names.SET_PAYEE,    Label.LEADING,   Sum.SEVERAL,  _ANYWHERE,       Verdict.TOTAL),
    (Names.SET_PAYEE,    Label.BARE,      Sum.SEVERAL,  Place.LAST,      Verdict.TOTAL),
    (NAMELESS,           _ANY_LABEL,      Sum.SEVERAL,  _ANYWHERE,       Verdict.DOUBTFUL),
    (NAMELESS,           _ANY_LABEL,      ADDS_UP,      ~Place.REPEATED, Verdict.DOUBTFUL),
    (NAMELESS,           _ANY_LABEL,      _ANY_SUM,     Place.LAST,      Verdict.DOUBTFUL),
    (NAMELESS,           Label.LEADING,   _ANY_SUM,     Place.FRAMED,    Verdict.DOUBTFUL),
    # A row with names is never left out, but a spreadsheet may have filled them in for a total.
    (Names.SAME_ACCOUNT, _ANY_LABEL,      ADDS_UP,      ~Place.REPEATED, Verdict.DOUBTFUL),
    (Names.SAME_ACCOUNT, Label.EXACT,     _ANY_SUM,     Place.LAST,      Verdict.DOUBTFUL),
    (Names.ID,           JUST_TOTAL,      ADDS_UP,      ~Place.REPEATED, Verdict.DOUBTFUL),
    (Names.ID,           _ANY_LABEL,      Sum.SEVERAL,  ~Place.REPEATED, Verdict.DOUBTFUL),
    (_ANY_NAMES,         _ANY_LABEL,      _ANY_SUM,     _ANYWHERE,       Verdict.PAYMENT),
)  # fmt: skip


@cache
def verdict_of(facts: Facts) -> Verdict:
    return next(
        verdict
        for names, labels, sums, places, verdict in _RULE
        if facts.names in names and facts.label in labels and facts.sum in sums and facts.place in places
    )


def may_prove_a_total(facts: Facts) -> bool:
    """Return whether a doubtful row becomes a total if a later total is right only without it."""
    return facts.names in UNSENDABLE | NAMELESS and facts.sum in ADDS_UP
