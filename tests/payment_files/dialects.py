"""Writes known payments as people and their programs save them. It shares no code with the readers."""

# ruff: noqa: RUF001 - these are the characters that such files have

import io
import zipfile
from dataclasses import dataclass

import xlsxwriter

PLACES = {"EUR": 2, "USD": 2, "CHF": 2, "CNY": 2, "PLN": 2, "RUB": 2, "JPY": 0, "KWD": 3}
SIGNS = {"EUR": "€", "USD": "$", "CNY": "元", "JPY": "円"}
ENGLISH = ["Salary", "Invoice 17", "Rent, May", 'The "big" one', "a;b", "", "two\nlines", '5" pipe', "it's"]
# An encoding without a mark, the currency of those who use it, and their words.
REGIONS = [
    ("cp1252", "EUR", ["Gehalt März", "Reise Köln", "Gebühr 5 €", "Größe", "Straße"]),
    ("cp1252", "CHF", ["Dépôt août", "Frais à payer", "Zürich", "l’été"]),
    ("cp1252", "EUR", ["Nómina año", "Comissão", "PRESTAÇÃO", "Lön för året"]),
    ("cp1250", "PLN", ["Wypłata Łódź", "Zaliczka żółć", "Opłata"]),
    ("cp1251", "RUB", ["Зарплата", "Аванс за январь", "Оплата счета"]),
    ("gbk", "CNY", ["十二月工资", "差旅费", "发票", "奖金 2026"]),
    ("cp932", "JPY", ["給与", "交通費", "ボーナス"]),
    ("ascii", "USD", []),
    ("ascii", "KWD", []),
]
HEADERS = [
    ["debit_account", "credit_account", "amount", "currency", "reference"],
    ["Debit Account", "Credit Account", "Amount", "Currency", "Reference"],
    ["DEBIT_ACCOUNT", "CREDIT_ACCOUNT", "AMOUNT", "CURRENCY", "REFERENCE"],
    ["From", "To", "Amount", "CCY", "Description"],
    ["Auftraggeberkonto", "IBAN", "Betrag", "Waehrung", "Verwendungszweck"],
]


@dataclass
class Saved:
    """payments: (payer, payee, minor units, currency, reference). is_ordinary: nothing in the file is in doubt."""

    data: bytes
    payments: list
    is_ordinary: bool
    # The value of --encoding that the file needs, or "".
    encoding: str = ""


def number(minor, places, mark, group, *, is_trimmed=False, zeros=0):
    whole, fraction = divmod(minor, 10**places)
    decimals = (f"{fraction:0{places}}" if places else "") + "0" * zeros
    decimals = decimals.rstrip("0") if is_trimmed else decimals
    return f"{whole:,}".replace(",", group) + (mark + decimals if decimals else "")


def joined(dice, rows, separator, end):
    quotes_all, pad = dice.random() < 0.2, " " if separator != "\t" and dice.random() < 0.1 else ""

    def cell(text):
        is_quoted = quotes_all or any(each in text for each in (separator, '"', "\n", "\r")) or text != text.strip()
        return '"' + text.replace('"', '""') + '"' if is_quoted else text

    return "".join((separator + pad).join(map(cell, row)) + end for row in rows)


def workbook(*sheets):
    data = io.BytesIO()
    with xlsxwriter.Workbook(data, {"in_memory": True, "strings_to_formulas": False}) as book:
        for rows in sheets:
            sheet = book.add_worksheet()
            for place, row in enumerate(rows):
                sheet.write_row(place, 0, row)
    return data.getvalue()


def edited(data, old, new):
    result = io.BytesIO()
    with zipfile.ZipFile(io.BytesIO(data)) as before, zipfile.ZipFile(result, "w") as after:
        for name in before.namelist():
            after.writestr(name, before.read(name).replace(old, new))
    return result.getvalue()


def save(dice):
    encoding, currency, words = dice.choice(REGIONS)
    places = PLACES[currency]
    sizes = [dice.choice([100, 10**4, 10**6, 10**9]) for _ in range(dice.choice([1, 2, 3, 5, 12]))]
    amounts = [dice.randint(1, size) * dice.choice([1, 1, 10**places]) for size in sizes]
    payments = [
        ("firm", f"payee-{place}", minor, currency, dice.choice(ENGLISH + words * 3))
        for place, minor in enumerate(amounts)
    ]
    is_workbook, mark = dice.random() < 0.01, dice.choice(".,")
    group = dice.choice(["", "", "," if mark == "." else ".", "'", " "])
    style = {"is_trimmed": dice.random() < 0.2, "zeros": dice.choice([0, 0, 0, 2]) if places == 2 else 0}
    unit = dice.choice(["{}", "{}", "{}", "{} " + currency, SIGNS.get(currency, "") + "{}"])
    texts = [number(minor, places, mark, group, **style) for minor in (*amounts, sum(amounts))]
    cells = [minor / 10**places for minor in (*amounts, sum(amounts))] if is_workbook else map(unit.format, texts)
    *cells, total = cells
    code = dice.choice([currency, currency, currency.lower()])
    rows = [dice.choice(HEADERS)]
    rows += [[payer, payee, cell, code, text] for (payer, payee, _, _, text), cell in zip(payments, cells, strict=True)]
    rows += [[dice.choice(["Total", "Summe:", ""]), "", total, "", ""]] * (dice.random() < 0.3)
    order = dice.sample(range(5), 5) if dice.random() < 0.3 else range(5)
    rows = [[row[place] for place in order] for row in rows]
    if dice.random() < 0.2:
        rows = [row[:-1] if row[-1] == "" else row for row in rows]
    for _ in range(dice.choice([0, 0, 1, 3])):
        rows.insert(dice.randint(0, len(rows)), dice.choice([[], [""] * 5]))
    rows = [["Payroll December 2026"], ["Created:", "26.12.2026"]] * (dice.random() < 0.2) + rows
    if is_workbook:
        return Saved(workbook(rows), payments, is_ordinary=True)
    separator, end = dice.choice(",;\t|"), dice.choice(["\n", "\r\n", "\r\n", "\r"])
    text = (f"sep={separator}{end}" if dice.random() < 0.1 else "") + joined(dice, rows, separator, end)
    encoding = dice.choice([encoding, encoding, "utf-8", "utf-8-sig", "utf-16", "utf-16-le"])
    # A lone mark before three digits may be ambiguous.
    is_doubtful = any(each[-4:-3] in (".", ",") and sum(map(each.count, ".,' ")) == 1 for each in texts[:-1])
    return Saved(text.encode(encoding), payments, not is_doubtful, "" if "utf-8" in encoding else encoding)
