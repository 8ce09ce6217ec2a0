"""What other programs call our columns: PayPal Payouts, Wise, Revolut, Stripe, and lists in several languages."""

import re
import unicodedata
from typing import Final


def column_key(name: str) -> str:
    """One spelling for Debit Account, debit_account and DEBIT-ACCOUNT, and for Währung and Waehrung."""
    folded = unicodedata.normalize("NFKC", name).casefold().replace("ä", "ae").replace("ö", "oe").replace("ü", "ue")
    return re.sub(r"[\W_]", "", unicodedata.normalize("NFKD", folded))


def _keys(names: str) -> tuple[str, ...]:
    return tuple(map(column_key, names.split(",")))


_CURRENCY: Final = _keys(
    "currency code, ccy, target currency, payment currency, Währung, Whg, devise, monnaie, moneda, divisa, "
    "币种, 货币, 币别"
)
# If a header has several names for one column, the first in this order counts.
PAYMENT_ALIASES: Final = {
    "debit_account": _keys(
        "debtor account, debtor IBAN, payer account, payer IBAN, from account, source account, sender account, "
        "Auftraggeber IBAN, IBAN Auftraggeber, Auftraggeberkonto, Auftragskonto, Belastungskonto, Sollkonto, "
        "compte à débiter, 付款账号, 付款账户, 付款人账号, 付款方账号, "
        "nameOrig, payer, debtor, from, sender, Auftraggeber, von"
    ),
    "credit_account": _keys(
        "creditor account, creditor IBAN, payee account, payee IBAN, recipient account, recipient IBAN, to account, "
        "beneficiary account, beneficiary IBAN, destination account, Empfänger IBAN, IBAN Empfänger, Empfängerkonto, "
        "IBAN des Empfängers, Begünstigtenkonto, Gutschriftskonto, Habenkonto, compte à créditer, 收款账号, 收款账户, "
        "收款人账号, 收款方账号, 收款卡号, IBAN, account number, account no, Kontonummer, Konto, "
        "银行卡号, 银行账号, 卡号, 账号, "
        "nameDest, destination, recipient id, Email/Phone, recipient identifier, recipient email, payee, creditor, "
        "to, recipient, beneficiary, receiver, Empfänger, Begünstigter, an, email"
    ),
    "amount": _keys(
        "payment amount, transfer amount, payout amount, net pay, Betrag, Zahlbetrag, Überweisungsbetrag, "
        "Auszahlungsbetrag, montant, importo, importe, bedrag, 金额, 付款金额, 转账金额, 代发金额, 实发金额, 实发工资"
    ),
    "currency": _CURRENCY,
    "reference": _keys(
        "payment reference, remittance information, Verwendungszweck, Zahlungszweck, Zahlungsgrund, Mitteilung, "
        "Referenz, note to recipient, purpose, description, memo, message, note, notes, communication, libellé, "
        "causale, concepto, omschrijving, 用途, 附言, 摘要, 备注"
    ),
    "id": _keys("payment id, transfer id, reference id"),
    # Not a column of ours: it only has to agree with the currency.
    "source_currency": _keys("source currency"),
}
ACCOUNT_ALIASES: Final = {
    "id": _keys("account id, account, IBAN, account number, Konto, Kontonummer, 账号, 账户"),
    "currency": _CURRENCY,
    "reference": _keys("name, description, Bezeichnung, 户名, 姓名"),
    "overdraft_limit": _keys("overdraft, credit limit, Dispo, Kreditlimit, 透支额度"),
}
# They describe the payee or the route, and never change what is paid.
HARMLESS_COLUMNS: Final = frozenset(
    _keys(
        "name, first name, last name, recipient name, payee name, beneficiary name, account holder, recipient type, "
        "receiver type, recipient detail, amount currency, BIC, SWIFT, BIC/SWIFT, sort code, routing number, bank, "
        "bank name, recipient bank country, recipient country, country, address, address line 1, address line 2, "
        "city, state or province, postal code, recipient wallet, social feed privacy, holler URL, logo URL, no, nr, "
        "transfer group, Vorname, Nachname, Empfängername, Name des Empfängers, Kontoinhaber, BLZ, Personalnummer, "
        "Strasse, PLZ, Ort, Land, 序号, 姓名, 户名, 收款人, 收款户名, 收款人姓名, 收款人名称, "
        "开户行, 开户银行, 收款银行, 工号, 部门, "
        "身份证号, 手机号, reference number"
    )
)
# Only a list of payments that have been made has these.
STATEMENT_COLUMNS: Final = frozenset(
    _keys(
        "balance, running balance, balance after, status, date completed, completed date, date completed (UTC), "
        "created (UTC), created date (UTC), arrival date (UTC), booking date, posting date, debit/credit, Saldo, "
        "Saldo nach Buchung, Kontostand, Buchungstag, Buchungsdatum, Wertstellung, Soll/Haben, solde, 余额, 账户余额, "
        "交易时间, 交易状态, 借贷标志, 收/支"
    )
)
# `pay` pays at once, so a person has to say that such a column may be ignored.
SCHEDULE_COLUMN: Final = re.compile("execut|schedul|due|ausfuehr|faellig|termin|预约")
# For unused.py. Columns that may have the day of payment, and those that may set some lines apart from the others.
PAY_DAY_COLUMN: Final = re.compile(
    "^(date|datum|fecha|日期)$|pay|value|valuta|transfer|zahl|ueberweis|paiement|付款|发放"
)
STATUS_COLUMN: Final = re.compile(
    "status|statut|estado|状态|sollhaben|debitcredit|creditdebit|借贷|收支|direction|richtung|approved$|freigabe$|freigegeben$"
    "|^(sh|dc|drcr|crdr|pay|paid|bezahlt|done|erledigt|hold|onhold|skip|blocked|gesperrt|cancell?ed|storno|storniert)$"
)
NOT_TO_PAY: Final = frozenset(
    [
        "paid",
        "already paid",
        "cancelled",
        "canceled",
        "void",
        "voided",
        "rejected",
        "declined",
        "blocked",
        "on hold",
        "do not pay",
        "bezahlt",
        "storniert",
        "storno",
        "gesperrt",
        "abgelehnt",
        "nicht zahlen",
        "payé",
        "annulé",
        "pagado",
        "anulado",
        "已付款",
        "已支付",
        "已取消",
        "作废",
    ]
)
# A file of PayPal Payouts may have no header.
PAYPAL_COLUMNS: Final = (
    "Email/Phone",
    "Amount",
    "Currency code",
    "Reference ID",
    "Note to recipient",
    "Recipient wallet",
)
