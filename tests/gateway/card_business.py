"""A small card business with a closed month, for the dashboard to show."""

from datetime import date

from raftpay import Account, AccountFlag, Transfer, TransferFlag

ANN, BOB, CLEO, DAN = "customers:de:ann", "customers:de:bob", "customers:fr:cleo", "customers:us:dan"
BANK, SCHEME, FEES = "assets:bank", "settlement:cards", "income:fees"
OCTOBER, NOVEMBER = date(2025, 10, 28), date(2025, 11, 30)


def fill(client):
    flag, part = TransferFlag, TransferFlag.POST_PENDING | TransferFlag.KEEP_REST
    currencies = dict.fromkeys((BANK, SCHEME, FEES, ANN, BOB, CLEO), "EUR") | {DAN: "USD", "assets:nostro": "USD"}
    limits = dict.fromkeys((ANN, BOB, CLEO, DAN), AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS)
    client.create_accounts(
        [
            Account(name, currency, flags=limits.get(name, 0) | AccountFlag.IMPORTED, timestamp=time)
            for time, (name, currency) in enumerate(currencies.items(), 1_760_000_000 * 10**9)
        ]
    )
    transfers = [
        Transfer("top-up-1", BANK, ANN, 125_000, reference="Top-up", value_date=OCTOBER),
        Transfer("top-up-2", BANK, CLEO, 80_000, reference="Top-up", value_date=OCTOBER),
        Transfer("top-up-3", "assets:nostro", DAN, 30_000, reference="Top-up"),
        Transfer("auth-17", ANN, SCHEME, 10_000, flags=flag.PENDING, reference="Hotel Lindenhof", timeout_s=604_800),
        Transfer("raise-17", "", "", 12_000, flags=flag.ADJUST, target_id="auth-17", timeout_s=1_209_600),
        Transfer("capture-17", "", "", 3000, flags=part, target_id="auth-17"),
        Transfer("refund-17", "", "", 1000, flags=flag.REVERSAL, target_id="capture-17", reference="Minibar"),
        Transfer("auth-18", ANN, SCHEME, 5000, flags=flag.PENDING, timeout_s=1, metadata={"mcc": "5542"}),
        Transfer("capture-18", "", "", 900, flags=part, target_id="auth-18"),
        Transfer("chargeback-3", BOB, SCHEME, 4000, flags=flag.FORCED),
        Transfer("fee-11", ANN, FEES, 490, reference="Card fee", value_date=NOVEMBER),
    ]
    assert all(client.create_transfers(transfers))
    assert not client.create_transfer(Transfer("auth-19", BOB, SCHEME, 500, flags=flag.PENDING))
    client.close_period(NOVEMBER, confirm=NOVEMBER)
