"""The one rule that says whether a row of a table is a payment, a total, or doubtful.

People add rows such as `Total,,,3` to their lists of payments. Such a row must not be paid, but a payment to the firm
"Total Fuels" must be. So four `Facts` about a row are looked up in the table `_RULE`:

- `Names`: which ids and accounts (*names*) does the row have? The option --set can supply an account for all rows.
- `Label`: how does its text use a word for "total"?
- `Sum`: does its amount add up the lines above?
- `Place`: where does it stand?

The rule applies to a row with an amount that has a word for "total", or no text at all. Any other row with an amount is
a payment. row_looks.py finds the first two facts. totals.py finds the other two, and calls `verdict_of`. A row that the
rule takes for a payment is still doubtful if it may be a total with a wrong amount (wrong_totals.py).
"""

from enum import Enum, Flag, auto
from functools import cache
from typing import Final, NamedTuple


class Names(Flag):
    """What a row has in the table's columns for the id, the accounts and the currency."""

    NEW_ACCOUNT = auto()  # The row's payee differs from the one above. Without a column for payees, the payer counts.
    SAME_ACCOUNT = auto()  # The row repeats the account above, or its account is spelt like a label, as "total" is.
    ID = auto()  # The row has an id, and no account.
    UNNEEDED = auto()  # The row has no id or account, but could be paid because --set supplies the accounts.
    SET_PAYEE = auto()  # The row could be paid to the payee of --set, but each payment above names its own payee.
    ONE_MISSING = auto()  # The row cannot be sent, but one forgotten cell could explain that.
    MISSING = auto()  # The row lacks more than one forgotten cell could explain, for example both accounts.


class Label(Flag):
    """The way in which a row's text suggests a total."""

    EXACT = auto()  # The only text is a word for a total: "Total", "Summe:", "Total due (EUR)".
    AMID_TEXT = auto()  # One cell is such a word, and another has text too. "Total" may then be a firm's name.
    LEADING = auto()  # A cell begins with the word: "Total Sales", "Total Hygiene".
    LOOSE = auto()  # A cell has the word elsewhere: "Sales total", "Lump sum".
    BARE = auto()  # The row has an amount and no text.


class Sum(Flag):
    """Whether a row's amount is the sum of all lines above, of those since the last total, or of one account's."""

    SEVERAL = auto()  # The amount is the sum of several lines.
    ONE = auto()  # The amount is the sum of a single line. So is the second of two equal payments.
    NONE = auto()  # The amount is none of these sums.
    UNKNOWN = auto()  # The amount is none of these sums, but the sums omit a malformed amount above.


class Place(Flag):
    """Where a row stands."""

    # The row may well be a subtotal that would be paid unnoticed, because all of these are true:
    # 1. It names nobody, and its text could be a subtotal's ("Total Sales") or a firm's ("Total Hygiene").
    # 2. The table's first or last row that may be paid is of that kind. That may be this row itself.
    # 3. No grand total at the end checks the payments. There is none, or an amount above this row is malformed.
    # For example, --set gives the accounts, and the rows are Ann 1, Bob 2, "Total Sales" 4, Cho 5, "Total Admin" 5. The
    # last row suggests that each group ends in a subtotal, so "Total Sales" is doubtful although it does not add up.
    FRAMED = auto()
    LAST = auto()  # The row is at the end, and no payment above has its label.
    REPEATED = auto()  # The row is directly below a payment with the same label.
    OTHER = auto()


class Verdict(Enum):
    PAYMENT = auto()
    # The row is not sent, and the user is told so. If it adds up nothing (`Sum.NONE`), the file is refused.
    TOTAL = auto()
    # The row may be either. It is reported as malformed, so that the user decides.
    DOUBTFUL = auto()


class Facts(NamedTuple):
    names: Names
    label: Label
    sum: Sum
    place: Place


# The rule's names for sets of facts. `A | B` means either fact, and `~A` any fact but A.
UNSENDABLE: Final = Names.ONE_MISSING | Names.MISSING  # The row lacks something that a payment needs.
NAMELESS: Final = Names.UNNEEDED | Names.SET_PAYEE  # The row names nobody, but --set makes it payable.
JUST_TOTAL: Final = Label.EXACT | Label.AMID_TEXT  # Some cell says just "Total", or the like.
ADDS_UP: Final = Sum.SEVERAL | Sum.ONE
_ANY_NAMES: Final = ~Names(0)
_ANY_LABEL: Final = ~Label(0)
_ANY_SUM: Final = ~Sum(0)
_ANYWHERE: Final = ~Place(0)

# The first line that fits decides. Each line ends with an example row. A comment that names other columns or payments
# holds only for the examples that it names. Every other example stands in the middle of a table that begins like this:
#     reference,debit_account,credit_account,amount
#     Rent,firm,ann,1
#     Fuel,firm,ann,2
_RULE: Final = (
    # names              label            sum           place            verdict               example
    # A row that cannot be sent is a total, unless it may be a payment in which something was forgotten.
    (UNSENDABLE,         JUST_TOTAL,      _ANY_SUM,     _ANYWHERE,       Verdict.TOTAL),     # Total,,,3
    (UNSENDABLE,         Label.BARE,      _ANY_SUM,     Place.LAST,      Verdict.TOTAL),     # ,,,3 at the end
    (Names.MISSING,      Label.LEADING,   _ANY_SUM,     _ANYWHERE,       Verdict.TOTAL),     # Total Sales,,,3
    (Names.MISSING,      Label.LOOSE,     ADDS_UP,      _ANYWHERE,       Verdict.TOTAL),     # Sales total,,,3
    (Names.ONE_MISSING,  Label.LEADING,   Sum.SEVERAL,  _ANYWHERE,       Verdict.TOTAL),     # Total Sales,firm,,3
    (UNSENDABLE,         _ANY_LABEL,      _ANY_SUM,     _ANYWHERE,       Verdict.DOUBTFUL),  # Total Sales,firm,,7
    # If --set supplies the accounts, only a row's label and amount tell a payment from a total. In this group, --set
    # gives the accounts firm and ann. The rows above leave their accounts empty, except in the examples of SET_PAYEE.
    # The next example has the columns name, reference and amount, and the only payment above it is Rent.
    (NAMELESS,           Label.AMID_TEXT, Sum.ONE,      _ANYWHERE,       Verdict.DOUBTFUL),  # Total,Rent,1
    # The next example follows a payment whose amount is malformed.
    (NAMELESS,           JUST_TOTAL,      Sum.UNKNOWN,  _ANYWHERE,       Verdict.DOUBTFUL),  # Total,,,7
    (NAMELESS,           JUST_TOTAL,      _ANY_SUM,     _ANYWHERE,       Verdict.TOTAL),     # Total,,,3
    (Names.SET_PAYEE,    Label.LEADING,   Sum.SEVERAL,  _ANYWHERE,       Verdict.TOTAL),     # Total Sales,,,3
    (Names.SET_PAYEE,    Label.BARE,      Sum.SEVERAL,  Place.LAST,      Verdict.TOTAL),     # ,,,3 at the end
    (NAMELESS,           _ANY_LABEL,      Sum.SEVERAL,  _ANYWHERE,       Verdict.DOUBTFUL),  # Sales total,,,3
    # The only payment above the next example is Rent.
    (NAMELESS,           _ANY_LABEL,      ADDS_UP,      ~Place.REPEATED, Verdict.DOUBTFUL),  # Total Sales,,,1
    (NAMELESS,           _ANY_LABEL,      _ANY_SUM,     Place.LAST,      Verdict.DOUBTFUL),  # Lump sum,,,7 at the end
    (NAMELESS,           Label.LEADING,   _ANY_SUM,     Place.FRAMED,    Verdict.DOUBTFUL),  # Total Gas,,,7 at the top
    # A row that can be sent, and has an id or account of its own, is never skipped as a total. But it can be doubtful,
    # because a spreadsheet may have filled those cells in for a total.
    (Names.SAME_ACCOUNT, _ANY_LABEL,      ADDS_UP,      ~Place.REPEATED, Verdict.DOUBTFUL),  # Total,firm,ann,3
    # The next example has the columns id, credit_account and amount. The two after it have id, reference and amount.
    (Names.SAME_ACCOUNT, Label.EXACT,     _ANY_SUM,     Place.LAST,      Verdict.DOUBTFUL),  # p3,Total,7 at the end
    (Names.ID,           JUST_TOTAL,      ADDS_UP,      ~Place.REPEATED, Verdict.DOUBTFUL),  # p3,Total,3
    (Names.ID,           _ANY_LABEL,      Sum.SEVERAL,  ~Place.REPEATED, Verdict.DOUBTFUL),  # p3,Sales total,3
    (_ANY_NAMES,         _ANY_LABEL,      _ANY_SUM,     _ANYWHERE,       Verdict.PAYMENT),   # Total Fuels,firm,ann,7
)  # fmt: skip


@cache
def verdict_of(facts: Facts) -> Verdict:
    for names, labels, sums, places, verdict in _RULE:
        fits_row = facts.names in names and facts.label in labels
        if fits_row and facts.sum in sums and facts.place in places:
            return verdict
    raise AssertionError("the rule's last line fits all facts")


def may_prove_a_total(facts: Facts) -> bool:
    """Return whether a later total can settle that this doubtful row is a total.

    Below 1 and 2, "Sales total 3" is doubtful. If a payment of 4 and "Total 7" follow, it was a subtotal.
    """
    return facts.names in UNSENDABLE | NAMELESS and facts.sum in ADDS_UP
