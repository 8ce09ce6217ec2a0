"""The ways into the ledger. Each takes lines, which are dicts with the fields of an account or a transfer."""

import csv
import json
from datetime import date
from decimal import Decimal
from itertools import groupby
from pathlib import Path
from xml.etree import ElementTree

from raftpay import Account, AccountFlag, Transfer, TransferFlag
from tests.cli.payments.commands import raftpay
from tests.payment_files.dialects import workbook
from tests.payment_files.iso20022.messages import Payment, pain001

DECIMALS = {"EUR": 2, "JPY": 0, "KWD": 3, "XAU": 4}
TARGETS = {"post_pending": "post", "void_pending": "void", "reversal": "reverse", "adjust": "adjust"}
AMOUNTS = ("amount", "overdraft_limit")


def is_account(line):
    return "debit_account" not in line and "target_id" not in line


def written(minor, currency):
    return f"{Decimal(minor).scaleb(-DECIMALS[currency]):f}"


def run(*words):
    done = raftpay(*words)
    assert done.exit_code == 0 or isinstance(done.exception, SystemExit), done.exception
    assert done.exit_code in (0, 1), done.output
    return done.stdout


def by_client(lines, client, _):
    """The reference: it shares no code with the others above the client."""
    for opens, some in groupby(lines, is_account):
        events = []
        for line in some:
            flags = sum((AccountFlag if opens else TransferFlag)[name.upper()] for name in line.get("flags", ()))
            fields = line | {"flags": flags | 2 * ("overdraft_limit" in line)}
            if "value_date" in line:
                fields["value_date"] = date.fromisoformat(line["value_date"])
            blank = {"debit_account": "", "credit_account": "", "amount": None}
            events.append(Account(**fields) if opens else Transfer(**blank | fields))
        (client.create_accounts if opens else client.create_transfers)(events)


def by_options(lines, *_):
    for line in lines:
        words = [
            f"--{name.replace('_', '-')}={line[name]}" for name in ("code", "reference", "value_date") if name in line
        ]
        words += [f"--metadata={key}={value}" for key, value in line.get("metadata", {}).items()]
        amount = [written(line[name], line["currency"]) for name in AMOUNTS if name in line]
        if is_account(line):
            words += [f"--overdraft-limit={one}" for one in amount] + ["--no-surplus" for _ in line.get("flags", ())]
            run("account", "create", line["id"], line["currency"], *words)
            continue
        for flag in line.get("flags", ()):
            words.append(f"--{TARGETS[flag]}={line['target_id']}" if flag in TARGETS else f"--{flag.replace('_', '-')}")
        sides = [line[name] for name in ("debit_account", "credit_account") if name in line]
        run(
            "transfer", "create", *sides, *amount, f"--id={line['id']}", f"--timeout={line.get('timeout_s', 0)}", *words
        )


def json_file(lines):
    renamed = ({f"{key}_minor" if key in AMOUNTS else key: value for key, value in line.items()} for line in lines)
    Path("in.jsonl").write_text(
        "\n".join(json.dumps({"account" if is_account(one) else "transfer": one}) for one in renamed)
    )
    return "in.jsonl"


def by_json_lines(lines, *_):
    run("transaction", "load", json_file(lines))


def _body(line):
    return {key: str(value) if key in AMOUNTS else value for key, value in line.items()}


def by_routes(lines, _, web):
    for line in lines:
        body, flags = _body(line), line.get("flags", [])
        id_ = body.pop("id")
        if target := body.pop("target_id", None):
            path = f"/v1/{'transfers' if 'reversal' in flags else 'holds'}/{target}/{TARGETS[flags[0]]}"
            del body["flags"], body["currency"]
            if flags == ["adjust"] and "amount" in body:
                body["total"] = body.pop("amount")
            reply = web("POST", path, body | ({"flags": flags[1:]} if flags[1:] else {}), Idempotency_Key=id_)
        elif flags[:1] == ["take_rest"]:
            path = f"/v1/accounts/{body.pop('debit_account')}/empty"
            reply = web("POST", path, body | {"flags": flags[1:]}, Idempotency_Key=id_)
        else:
            kind = "accounts" if is_account(line) else "holds" if "pending" in flags else "transfers"
            reply = web("PUT", f"/v1/{kind}/{id_}", body | {"flags": [one for one in flags if one != "pending"]})
        is_refused = reply.status == 409 or reply["code"] == "pending_transfer_already_posted"
        assert is_refused or reply["decimals"] == DECIMALS[line["currency"]], reply.data


def by_batch(lines, _, web):
    body = {"accounts" if opens else "transfers": [*map(_body, some)] for opens, some in groupby(lines, is_account)}
    assert web("POST", "/v1/batches", body).status == 200


def _by_table(lines, suffix, save):
    for opens, some in groupby(lines, is_account):
        rows = []
        for line in some:
            row = line | {name: written(line[name], line["currency"]) for name in AMOUNTS if name in line}
            row |= {f"metadata.{key}": value for key, value in row.pop("metadata", {}).items()}
            if flags := row.pop("flags", None):
                row |= {"flags": "|".join(flags)} if opens else {"pending": "true"}
            rows.append(row)
        header, path = [*{name: None for row in rows for name in row}], rows[0]["id"] + suffix
        save(path, [header, *([row.get(name, "") for name in header] for row in rows)])
        run(*(["account", "load"] if opens else ["pay"]), path, "--decimal", ".")


def by_csv(lines, *_):
    def save(path, rows):
        with Path(path).open("w", newline="", encoding="utf-8") as file:
            csv.writer(file).writerows(rows)

    _by_table(lines, ".csv", save)


def by_workbook(lines, *_):
    _by_table(lines, ".xlsx", lambda path, rows: Path(path).write_bytes(workbook(rows)))


def _order(lines, client):
    by_client(filter(is_account, lines), client, None)
    payments = [
        Payment(
            "NOTPROVIDED",
            one["credit_account"],
            written(one["amount"], "EUR"),
            one.get("reference", ""),
            one["debit_account"],
        )
        for one in lines
        if not is_account(one)
    ]
    return pain001(*payments)


def by_iso_file(lines, client, _):
    Path("order.xml").write_bytes(_order(lines, client))
    run("pay", "order.xml")


def by_iso_route(lines, client, web):
    assert web("POST", "/v1/iso20022", _order(lines, client), Content_Type="application/xml").status == 200


def can_express(entrance, lines):
    transfers = [line for line in lines if not is_account(line)]
    flags = {flag for line in transfers for flag in line.get("flags", ())}
    flags |= {"dated" for line in transfers if "value_date" in line}
    if entrance in (by_iso_file, by_iso_route):
        return not flags and all(
            one["currency"] == "EUR" and not one.keys() & {"code", "metadata"} for one in transfers
        )
    if entrance in (by_csv, by_workbook):
        return flags <= {"pending"}
    return entrance in (by_json_lines, by_batch) or "linked" not in flags


BULK = (by_json_lines, by_batch, by_csv, by_workbook, by_iso_file, by_iso_route)
ENTRANCES = (by_options, by_routes, *BULK)


def http_lines(web, account, query=""):
    lines, cursor = [], ""
    while cursor is not None:
        page = web.get(f"/v1/accounts/{account}/statement?cursor={cursor}&{query}")
        lines += page["items"]
        cursor = page["next"]
    return lines


def statements(web, account, currency):
    """The amount of each line, as written, from every form of a statement."""

    def of_json(lines):
        return [
            ("-" if one["direction"] == "debit" else "") + written(one["transfer"]["amount"], currency) for one in lines
        ]

    def of_camt(text):
        entries = ElementTree.fromstring(text).iterfind(".//{*}Ntry")
        return [("-" if one.findtext("{*}CdtDbtInd") == "DBIT" else "") + one.findtext("{*}Amt") for one in entries]

    lines, shown = http_lines(web, account), json.loads(run("--json", "statement", account))["lines"]
    assert lines == http_lines(web, account, "newest_first=true")[::-1]
    assert [int(one["balance"]) for one in lines] == [one["balance"] for one in shown]
    return [
        of_json(lines),
        of_json(shown),
        [row["change"] for row in csv.DictReader(run("statement", account, "--format", "csv").splitlines())],
        of_camt(run("statement", account, "--format", "camt.053")),
        of_camt(web("GET", f"/v1/accounts/{account}/camt053").data),
    ]
