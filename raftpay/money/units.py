"""Units to which ISO 4217 gives no decimals, such as USDC or XAU. The ledger records theirs once, as a setting."""

from collections.abc import Iterable, Mapping
from types import MappingProxyType
from typing import Final

from raftpay.ledger.fields import is_currency
from raftpay.ledger.types import SetSetting
from raftpay.money import EXPONENTS, AmountError

# Recorded decimals, by code.
Units = Mapping[str, int]

NO_UNITS: Final[Units] = MappingProxyType({})
# XXX is "no currency", which raftpay's own records have.
FIXED: Final = frozenset({*EXPONENTS, "XXX"})
_KIND: Final = "unit/"


def decimals_of(currency: str, units: Units) -> int:
    """A unit that has none recorded is counted in whole numbers."""
    return units[currency] if currency in units else EXPONENTS.get(currency, 0)


def units_in(settings: Mapping[str, bytes], codes: Iterable[str] | None = None) -> dict[str, int]:
    """codes: only these."""
    keys = settings if codes is None else settings.keys() & {_KIND + code for code in codes}
    return {key.removeprefix(_KIND): int(settings[key]) for key in sorted(keys) if key.startswith(_KIND)}


def setting_of(code: str, decimals: int) -> SetSetting:
    """The change that records them, unless the unit has others. Raises AmountError."""
    if not is_currency(code):
        raise AmountError(f"found {code!r}, expected 1 to 12 of A-Z 0-9 . _ -")
    if code in FIXED:
        raise AmountError(f"ISO 4217 fixes the decimals of {code}: for a finer unit use another code, such as {code}.6")
    return SetSetting(_KIND + code, b"%d" % decimals, expected=b"")


def check_agree(given: Units, recorded: Units) -> None:
    """Raises AmountError if decimals that were given with a command contradict the ledger's."""
    for code, decimals in given.items():
        if recorded.get(code, decimals) != decimals:
            raise AmountError(
                f"the ledger records {recorded[code]} decimals for {code}, not {decimals}. Nothing was sent. If 5 "
                f"here means 5 {code}, which is {5 * 10 ** recorded[code]} minor units, leave out --exponent and "
                "--own-currency; if not, convert the amounts first"
            )
