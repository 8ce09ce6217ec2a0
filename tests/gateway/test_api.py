"""The routes under /v1, through a gateway in this process to a cluster of real ones."""

import contextlib
import itertools
import re
from urllib.parse import quote, urlencode
from xml.etree import ElementTree

import pytest

from raftpay.client import statement
from tests.gateway.web import Http
from tests.payment_files.iso20022.messages import ANN, FIRM, Payment, pain001, statuses


def all_items(web: Http, path, **query):
    items, cursor = [], {}
    while True:
        page = web.get(f"{path}?{urlencode(query | cursor)}")
        items += page["items"]
        if page["next"] is None:
            return items
        cursor = {"cursor": page["next"]}


def test_a_repeated_request_gets_the_same_answer_and_pays_once(web, accounts):
    bank, ann = accounts

    first, again = web.pay("t1", bank, ann, 1234), web.pay("t1", bank, ann, 1234)
    body = {"debit_account": bank, "credit_account": ann, "amount": "1234"}
    by_header = [web("POST", "/v1/transfers", body, Idempotency_Key=key) for key in ("t1", '"t1"')]

    assert [reply.status for reply in (first, again, *by_header)] == [201, 200, 200, 200]
    assert (first.headers["Idempotent-Replayed"], again.headers["Idempotent-Replayed"]) == (None, "true")
    assert first.data == again.data == web("GET", "/v1/transfers/t1").data
    assert (first["amount"], first["currency"], first["decimals"]) == ("1234", "EUR", 2)
    assert web.get(f"/v1/accounts/{ann}")["balance"] == "1234"
    assert web("PUT", f"/v1/accounts/{bank}", {"currency": "EUR"}).status == 200


def test_the_reply_is_the_ledgers_record_also_where_it_was_not_looked_up(web, accounts):
    for id_ in ("teaches", "foreseen"):
        made = web.pay(id_, *accounts, 5, reference="é", code=7, metadata={"z": "", "ä": "1", "a": "2"})

        assert (made.status, made.data) == (201, web("GET", f"/v1/transfers/{id_}").data)


def test_replies_are_alike_whether_or_not_the_connection_stays_open(web, accounts, proxies_allowed):
    path = f"/v1/accounts/{accounts[0]}"
    kept, closed = web("GET", path), web("GET", path, Connection="close")
    request = f"GET {path} HTTP/1.1\r\nHost: localhost\r\n\r\n".encode()

    assert (kept.status, kept.data) == (200, closed.data)
    assert set(closed.headers) - set(kept.headers) == {"Connection", "Server"}
    assert [name for name in kept.headers if kept.headers[name] != closed.headers[name]] in ([], ["Date"])
    assert web.raw(request * 20 + request.replace(b"1.1", b"1.0")).count(b"\r\n\r\n" + kept.data) == 21


def test_amounts_beyond_2_to_the_53_stay_exact(web, accounts):
    assert web.pay("large", *accounts, 2**63 - 1)["amount"] == str(2**63 - 1)
    assert web.pay("too-large", *accounts, 2**63).verdict == (422, "amount_invalid", "no", "never")


def test_a_refusal_says_whether_the_id_is_spent_and_a_retry_learns_its_reason(web, accounts):
    bank, ann = accounts

    refused, again = web.pay("poor", ann, bank, 1), web.pay("poor", ann, bank, 1)

    assert refused.verdict == (409, "exceeds_credits", "no", "new_id")
    assert again.verdict == (409, "id_already_failed", "no", "new_id")
    assert (again["reason"], again["iso_reason"]) == ("exceeds_credits", "AM04")
    assert web.pay("same", ann, ann, 1).verdict == (422, "accounts_must_be_different", "no", "never")


@pytest.mark.parametrize("amount", [2, -1, "1.5", 2**63])
def test_no_wrong_retry_of_a_paid_id_is_told_to_take_a_new_one(web, accounts, amount):
    id_ = f"paid-before-{amount}"
    assert web.pay(id_, *accounts, 1).status == 201

    assert web.pay(id_, *accounts, amount)["retry"] in ("look_first", "never")


def test_other_content_under_a_used_id_is_not_said_to_have_failed(web, accounts):
    web.pay("used", *accounts, 1, reference="first")

    other = web.pay("used", *accounts, 1, reference="second")

    assert other.verdict == (422, "exists_with_different_reference", "not_this_time", "look_first")


@pytest.mark.parametrize("id_", ["a/b", "a?b#c", "%2F", "{id}", "a+b&c=d", '"\\<', "x" * 64])
def test_any_id_can_stand_in_a_path(web, id_):
    assert web.make(f"/v1/accounts/{quote(id_, safe='')}", currency="JPY")["id"] == id_
    assert web.get(f"/v1/accounts/{quote(id_, safe='')}/balance")["decimals"] == 0
    assert [one["id"] for one in all_items(web, "/v1/accounts", id=id_)] == [id_]


@pytest.mark.parametrize(
    ("body", "field"),
    [
        (b'{"debit_account": "a", "credit_account": "b", "amount": 12}', "amount"),
        (b'{"debit_account": "a", "credit_account": "b", "amount": "12.34"}', "amount"),
        (b'{"debit_account": "a", "credit_account": "b", "amount": "12\\n"}', "amount"),
        (b'{"debit_account": "a", "credit_account": "b", "amount": "1", "amount": "1000"}', "amount"),
        (b'{"debit_account": "a", "credit_account": "b", "amount": "1", "\\u0061mount": "1000"}', "amount"),
        (b'{"debit_account": "a", "credit_account": "b", "amount": "1", "amount"\n\t : "1000"}', "amount"),
        (b'{"debit_account": "a", "credit_account": "b", "amount": "1", "metadata": {"k": "1", "k": "2"}}', "k"),
        (b'{"debit_account": "a", "credit_account": "b", "amount": "1", "pending": true}', "pending"),
        (b'{"debit_account": "a", "amount": "1"}', "credit_account"),
        (b'{"debit_account": "a b", "credit_account": "b", "amount": "1"}', "debit_account"),
        (b'{"metadata": ' + b"[" * 100_000, "metadata"),
        (b'{"reference": "\\ud800"}', None),
        (b'{"reference": "\xff"}', None),
        (b"", None),
    ],
    ids=lambda value: str(value)[-30:],
)
def test_a_body_that_could_be_misread_is_refused_by_its_field(web, body, field):
    reply = web("PUT", "/v1/transfers/bad", body)

    assert reply.verdict == (400, "malformed", "no", "never")
    assert reply.json.get("field") == field


@pytest.mark.parametrize(
    ("path", "others"),
    [
        ("transfers?reference={ann}", ["transfers?", "transfers?reference=other", "accounts?reference={ann}"]),
        ("accounts?currency=EUR", ["accounts?"]),
        ("holds?account={ann}", ["holds?"]),
        (
            "accounts/{ann}/transfers?direction=credit",
            ["accounts/{ann}/transfers?", "accounts/{bank}/transfers?direction=credit"],
        ),
        ("accounts/{ann}/statement?from=2020-01-01", ["accounts/{bank}/statement?from=2020-01-01"]),
        ("balances?depth=9", ["balances?depth=1"]),
    ],
)
def test_a_cursor_continues_only_its_own_query(web, accounts, path, others):
    bank, ann = accounts
    for number in range(3):
        web.make(f"/v1/holds/{ann}-{number}", debit_account=bank, credit_account=ann, amount="1", reference=ann)

    def page(path, **more):
        return web("GET", f"/v1/{path.format(bank=bank, ann=ann)}&{urlencode(more)}")

    cursor = page(path, limit=1)["next"]

    for other in others:
        refused = page(other, cursor=cursor)
        assert (refused.status, "the same parameters" in refused["detail"]) == (422, True)
    assert page(path, cursor=cursor, limit=5).status == 200
    assert page(path, cursor=cursor.partition("-")[2]).verdict[:2] == (422, "field")


def test_no_parameter_may_be_empty_and_a_generated_client_sends_none_that_is(web, accounts):
    tried = set()
    for path, operations in web.get("/openapi.json")["paths"].items():
        for parameter in operations.get("get", {}).get("parameters", ()):
            if parameter["in"] == "query" and (name := parameter["name"]) != "cursor":
                refused = web("GET", f"{path.replace('{id}', accounts[0])}?{name}=")

                assert (refused.status, refused["field"]) == (400, name)
                assert parameter["schema"].get("default") != ""
                tried.add(name)
    assert tried >= {"reference", "metadata", "prefix", "currency", "at", "to"}
    assert web("GET", "/v1/transfers?cursor=").status == 200


@pytest.mark.parametrize("key", ['""', '"', '"a";v=1', '"a","b"', '"a'])
def test_a_key_that_is_empty_or_badly_quoted_is_no_id(web, accounts, key):
    bank, ann = accounts
    body = {"debit_account": bank, "credit_account": ann, "amount": "5"}

    assert web("POST", "/v1/transfers", body, Idempotency_Key=key).verdict == (400, "malformed", "no", "never")
    assert [web("POST", "/v1/transfers", body, Idempotency_Key=one).status for one in (f'"{ann}"', ann)] == [201, 200]


def test_the_documented_pattern_of_a_key_matches_exactly_the_keys_that_are_taken(web):
    parameters = web("GET", "/openapi.json").json["paths"]["/v1/transfers"]["post"]["parameters"]
    pattern = next(one["schema"]["pattern"] for one in parameters if one["name"] == "Idempotency-Key")
    keys = ["k", 'k"', '"k"', r'"k\"\\"', "k" * 64, f'"{"q" * 64}"']
    malformed = ['"', '""', '"k', '"k"k', r'"\k"', '"k k"', "k k", "k" * 65, f'"{"q" * 65}"']
    body = {"debit_account": "nobody", "credit_account": "nobody-else", "amount": "5"}

    taken = [key for key in keys + malformed if web("POST", "/v1/transfers", body, Idempotency_Key=key).status != 400]

    assert [key for key in keys + malformed if re.search(pattern, key)] == taken == keys


def test_a_put_honours_a_condition_on_its_existence(web, accounts):
    bank, ann = accounts
    path, body = f"/v1/transfers/if-{ann}", {"debit_account": bank, "credit_account": ann, "amount": "5"}

    assert web("PUT", path, body, If_Match="*").verdict[:2] == (412, "precondition")
    assert web("PUT", path, body, If_None_Match="*").status == 201
    assert web("PUT", path, body, If_None_Match="*").verdict[:3] == (412, "precondition", "not_this_time")
    assert (web("PUT", path, body).status, web("GET", path, If_Match="*").status) == (200, 200)


def test_what_is_missing_or_mistyped_is_named(web, accounts):
    assert web("GET", "/v1/transfers?refrence=x")["field"] == "refrence"
    assert web("GET", "/v1/transfers?limit=1&limit=2")["field"] == "limit"
    assert web("GET", "/v1/transfers?from=yesterday").verdict[:2] == (422, "field")
    assert web("GET", "/v1/transfers?cursor=nonsense").verdict[:2] == (422, "field")
    assert web("GET", "/v1/transfers?id=a&reference=b").verdict[:2] == (422, "field")
    assert web("POST", "/v1/holds/h/post", {})["field"] == "Idempotency-Key"
    assert web("DELETE", "/v1/transfers/t1").headers["Allow"] == "PUT, GET, HEAD, OPTIONS"
    for path in ("/v1/accounts/nobody", "/v1/accounts/nobody/transfers", "/v1/transfers/none", "/v1/x", "/x"):
        assert web("GET", path).verdict[:2] == (404, "not_found")


def test_a_hold_is_captured_in_part_and_refunded_in_part(web, accounts):
    bank, ann = accounts
    hold = {"debit_account": bank, "credit_account": ann, "amount": "1000", "metadata": {"order": "7"}}
    assert web.make("/v1/holds/h1", **hold, timeout_s=600)["pending_status"] == "pending"
    web.make("/v1/holds/h2", **hold)

    posted = web("POST", "/v1/holds/h1/post", {"amount": "700"}, Idempotency_Key="capture")
    voided = web("POST", "/v1/holds/h2/void", {}, Idempotency_Key="release")
    refund = web("POST", "/v1/transfers/capture/reverse", {"amount": "200"}, Idempotency_Key="refund")

    assert [(one.status, one["amount"]) for one in (posted, voided, refund)] == [
        (201, "700"),
        (201, "1000"),
        (201, "200"),
    ]
    assert [web.get(f"/v1/holds/{id_}")["pending_status"] for id_ in ("h1", "h2")] == ["posted", "voided"]
    assert (web.get(f"/v1/accounts/{ann}")["balance"], refund["metadata"]) == ("500", {"order": "7"})


def test_a_transaction_is_all_or_none_and_can_be_reversed(web, accounts):
    bank, ann = accounts
    legs = [
        {"debit_account": bank, "credit_account": ann, "amount": "100"},
        {"debit_account": ann, "credit_account": bank, "amount": "30"},
    ]

    made = web.make("/v1/transactions/sale", legs=legs, metadata={"order": "8"})
    too_much = web("PUT", "/v1/transactions/no", {"legs": [legs[0], legs[1] | {"amount": "999"}]})
    unmet = web("PUT", "/v1/transactions/if", {"legs": legs, "conditions": [{"account_id": ann, "balance_max": "1"}]})
    undone = web("POST", "/v1/transactions/sale/reverse", {}, Idempotency_Key="unsale")

    assert ([leg["id"] for leg in made["legs"]], made["balances"][ann]["balance"]) == (["sale/0", "sale/1"], "70")
    assert (too_much.status, too_much["code"], too_much["field"]) == (409, "exceeds_credits", "legs[1]")
    assert (unmet["code"], unmet["field"]) == ("condition_not_met", "conditions[0]")
    assert (undone.status, undone["reverses"], undone["balances"][ann]["balance"]) == (201, "sale", "0")
    assert web("PUT", "/v1/transactions/sale", {"legs": legs, "metadata": {"order": "8"}}).json == made
    refunded = [leg | {"refunded": leg["amount"]} for leg in made["legs"]]
    assert web.get("/v1/transactions/sale") == made | {"legs": refunded}


def test_a_batch_has_a_result_for_each_item(web, accounts):
    bank, _ = accounts
    batch = {
        "accounts": [{"id": "..", "currency": "EUR", "overdraft_limit": "0"}],
        "transfers": [
            {"id": "b1", "debit_account": bank, "credit_account": "..", "amount": "5", "flags": ["pending"]},
            {"id": "b2", "debit_account": "..", "credit_account": bank, "amount": "5"},
            {"id": "b3", "target_id": "b1", "flags": ["post_pending"]},
        ],
    }

    first, again = web("POST", "/v1/batches", batch), web("POST", "/v1/batches", batch)

    assert (first.status, first["refused"], first["accounts"]) == (200, 1, [{"id": "..", "result": "created"}])
    assert [item["result"] for item in first["transfers"]] == ["created", "exceeds_credits", "created"]
    assert [item["result"] for item in again["transfers"]] == ["exists", "id_already_failed", "exists"]
    assert again["transfers"][1]["problem"]["reason"] == "exceeds_credits"
    assert all_items(web, "/v1/accounts", id="..")[0]["balance"] == "5"


def test_a_paid_link_of_a_changed_chain_is_not_said_to_have_failed(web, accounts):
    first = {"id": "link1", "debit_account": accounts[0], "credit_account": accounts[1], "amount": "5"}
    chain = [first | {"flags": ["linked"]}, first | {"id": "link2"}]
    assert web("POST", "/v1/batches", {"transfers": chain})["refused"] == 0

    chain[0]["reference"] = "changed"
    paid = web("POST", "/v1/batches", {"transfers": chain})["transfers"][1]["problem"]

    assert (paid["code"], paid["happened"], paid["retry"]) == ("linked_event_failed", "not_this_time", "never")


def test_an_account_is_changed_one_thing_at_a_time(web, accounts):
    bank, ann = accounts
    path = f"/v1/accounts/{ann}"

    assert web("PATCH", path, {"overdraft_limit": "50"})["available"] == "50"
    assert web("PATCH", path, {"metadata": {"tier": "a=b", "old": "x"}}).status == 200
    assert web("PATCH", path, {"metadata": {"old": None}})["metadata"] == {"tier": "a=b"}
    assert web("PATCH", path, {"frozen": True})["status"] == "frozen"
    assert web("PATCH", path, {"frozen": False, "overdraft_limit": "0"}).verdict[:2] == (422, "field")
    assert web("PATCH", "/v1/accounts/nobody", {"frozen": True}).status == 404
    assert web.pay("cold", bank, ann, 1)["code"] == "credit_account_frozen"
    assert [one["id"] for one in all_items(web, "/v1/accounts", metadata="tier=a=b")] == [ann]


def test_a_freeze_has_a_direction_and_a_reason(web, accounts):
    bank, ann = accounts
    path = f"/v1/accounts/{ann}"

    frozen = web("PATCH", path, {"frozen": True, "freeze_only": "debits", "freeze_reason": "review"})

    assert (frozen["status"], frozen["freeze_only"], frozen["freeze_reason"]) == ("frozen", "debits", "review")
    assert web.pay("top-up-of-frozen", bank, ann, 1).status == 201
    assert web.pay("out-of-frozen", ann, bank, 1)["code"] == "debit_account_frozen"
    for body, field in [
        ({"metadata": {}, "freeze_only": "debits"}, "freeze_only"),
        ({"metadata": {}, "freeze_reason": "why"}, "freeze_reason"),
        ({"frozen": True, "freeze_reason": "a\nb"}, "freeze_reason"),
    ]:
        refused = web("PATCH", path, body)
        assert (refused.status, refused["field"]) == (422, field)
    assert web("PATCH", path, {"frozen": True, "freeze_only": "debit"}).status == 400
    assert web("PATCH", path, {"frozen": False})["status"] == "open"


def test_an_unfreeze_with_a_key_takes_effect_once(web, accounts):
    path = f"/v1/accounts/{accounts[1]}"
    unfreeze = {"frozen": False, "freeze_only": "credits"}
    web("PATCH", path, {"frozen": True})

    first = web("PATCH", path, unfreeze, Idempotency_Key="u1")
    web("PATCH", path, {"frozen": True})
    retry = web("PATCH", path, unfreeze, Idempotency_Key="u1")

    assert (first.status, first["freeze_only"], first.headers.get("Idempotent-Replayed")) == (200, "debits", None)
    assert (retry.status, "freeze_only" in retry.json, retry.headers["Idempotent-Replayed"]) == (200, False, "true")
    assert web("PATCH", path, {"frozen": False}, Idempotency_Key="u1")["code"] == "exists_with_different_fields"


def test_transfers_are_found_by_reference_and_metadata(web, accounts):
    for number in range(5):
        web.pay(f"s{number}", *accounts, 1, reference=f"Miete März {number % 2}", metadata={"n": str(number)})

    by_reference = all_items(web, "/v1/transfers", reference="Miete März 0", limit=2, newest_first="true")

    assert [one["id"] for one in by_reference] == ["s4", "s2", "s0"]
    assert [one["id"] for one in all_items(web, "/v1/transfers", metadata="n=3")] == ["s3"]
    assert len(all_items(web, f"/v1/accounts/{accounts[1]}/transfers", direction="credit", limit=2)) == 5


def test_a_statement_runs_from_its_opening_to_its_closing_balance_in_either_order(web, accounts):
    bank, ann = accounts
    times = [web.pay(f"st{amount}", bank, ann, amount)["time"] for amount in (100, 20, 3)]
    web.make("/v1/holds/st-hold", debit_account=ann, credit_account=bank, amount="9")
    web.pay("st-out", ann, bank, 50)
    path, period = f"/v1/accounts/{ann}/statement", {"from": times[1], "limit": 2}

    first = web.get(f"{path}?{urlencode(period)}")
    forward, backward = all_items(web, path, **period), all_items(web, path, **period, newest_first="true")
    web.pay("st-late", bank, ann, 1)
    rest = web.get(f"{path}?{urlencode(period | {'cursor': first['next'], 'limit': 10})}")

    assert (first["opening_balance"], first["closing_balance"]) == ("100", "73")
    assert [(line["direction"], line["balance"]) for line in forward] == [
        ("credit", "120"),
        ("credit", "123"),
        ("debit", "73"),
    ]
    assert backward == forward[::-1]
    assert first["items"] + rest["items"] == forward
    assert web.get(f"/v1/accounts/{ann}/balance?at={times[1]}")["balance"] == "120"
    assert web("GET", f"/v1/accounts/{ann}/balance?at=2001-01-01").status == 404
    document = ElementTree.fromstring(web("GET", f"/v1/accounts/{ann}/camt053").data)
    assert [entry.findtext("{*}Amt") for entry in document.iterfind(".//{*}Ntry")] == [
        "1.00",
        "0.20",
        "0.03",
        "0.50",
        "0.01",
    ]


def test_changes_come_alike_in_pages_and_as_a_stream_that_resumes(web, accounts):
    start = web.get("/v1/changes?after=end")["next"]
    web.pay("c1", *accounts, 1)

    with web.stream(f"/v1/changes/stream?after={start}") as events:
        first = next(events)
        web.pay("c2", *accounts, 2)
        web.pay("c3", *accounts, 3)
        streamed = [first, *itertools.islice(events, 2)]
    with web.stream("/v1/changes/stream", Last_Event_ID=first["id"]) as events:
        resumed = next(events)

    assert [event["data"] for event in streamed] == web.get(f"/v1/changes?after={start}")["items"]
    assert [event["data"]["balances"][accounts[1]]["balance"] for event in streamed] == ["1", "3", "6"]
    assert resumed == streamed[1]
    assert web("GET", "/v1/changes/stream?after=nonsense").verdict[:2] == (422, "field")


def test_the_balances_in_the_event_of_a_transaction_have_their_currency(web, accounts):
    start = web.get("/v1/changes?after=end")["next"]
    web.make(
        "/v1/transactions/told", legs=[{"debit_account": accounts[0], "credit_account": accounts[1], "amount": "5"}]
    )

    event = web.get(f"/v1/changes?after={start}")["items"][-1]

    assert event["kind"] == "transaction.made"
    assert [(one["currency"], one["decimals"]) for one in event["balances"].values()] == [("EUR", 2)] * 2


def test_a_statement_that_does_not_add_up_is_cut_off(web, accounts, monkeypatch, caplog, proxies_allowed):
    monkeypatch.setattr(statement.StatementState, "difference", lambda _: (1, 0))

    received = b""
    with contextlib.suppress(ConnectionError):
        received = web.raw(f"GET /v1/accounts/{accounts[0]}/camt053 HTTP/1.0\r\n\r\n".encode())

    assert (b"</Document>" in received, b"problem+json" in received, caplog.messages) == (False, False, [])


def test_an_iso_20022_message_is_paid_once_and_answered(web):
    for account in (FIRM, ANN):
        web.make(f"/v1/accounts/{account}", currency="EUR")

    def send(*payments):
        return web("POST", "/v1/iso20022", pain001(*payments), Content_Type="application/xml")

    first, again, other = send(Payment("e1")), send(Payment("e1")), send(Payment("e1", amount="11.00"))

    assert (first.status, again.status, first.data) == (200, 200, again.data)
    assert b"<TxSts>ACSC</TxSts>" in first.data
    assert (other.status, b"DU01" in other.data) == (422, True)
    assert web.get(f"/v1/accounts/{ANN}")["balance"] == "1000"


def test_a_doubtful_payment_of_an_order_is_made_once_it_is_declared_as_owed(web):
    payer, payee = "order-payer", "order-payee"
    for account in (payer, payee):
        web.make(f"/v1/accounts/{account}", currency="EUR")

    def send(day, query=""):
        order = pain001(Payment("e1", payee, debtor=payer, date=f"2026-01-0{day}"), message_id=f"M{day}")
        return web("POST", f"/v1/iso20022{query}", order, Content_Type="application/xml")

    _, early, doubted, wrong, owed = send(5), send(6, "?owed=1"), send(6), send(6, "?owed=2"), send(6, "?owed=1")

    assert [each.status for each in (early, doubted, wrong, owed)] == [400, 200, 400, 200]
    assert (statuses(doubted.data)[1], statuses(owed.data)[1], send(6).data) == ("RJCT NARR", "ACSC", owed.data)
    assert web.get(f"/v1/accounts/{payee}")["balance"] == "2000"


def test_the_cluster_its_findings_and_its_totals_can_be_read(web, cluster, accounts):
    seen = web.get("/v1/cluster")

    assert [node["name"] for node in seen["nodes"]] == cluster.names
    assert [node["name"] for node in seen["nodes"] if node["role"] == "leader"] == [seen["leader"]]
    assert (seen["takes_payments"], seen["lineage"], seen["backup_age_s"]) == (True, "0", None)
    assert web.get("/v1/findings")["leader"] == seen["leader"]
    assert all(line["is_balanced"] for line in web.get("/v1/trial-balance")["items"])


def test_every_refusal_that_spends_the_id_of_a_transaction_says_so(web, accounts):
    leg = {"debit_account": accounts[0], "credit_account": accounts[1], "amount": "1"}

    mistyped = web("PUT", "/v1/transactions/typo", {"legs": [leg | {"credit_account": accounts[0]}]})
    too_long = web("PUT", f"/v1/transactions/{'a' * 64}", {"legs": [leg]})

    assert mistyped.verdict == (422, "accounts_must_be_different", "no", "new_id")
    assert (too_long["retry"], "only 60 characters" in too_long["detail"]) == ("new_id", True)


def test_the_declared_default_of_every_filter_is_accepted(web):
    for path in ("/v1/accounts", "/v1/transfers"):
        for one in web.get("/openapi.json")["paths"][path]["get"]["parameters"]:
            if (default := one["schema"].get("default", [])) != []:
                web.get(f"{path}?{one['name']}={str(default).lower()}")


@pytest.mark.parametrize("path", ["/v1/units", "/v1/changes?after=end", "/v1/none", "/openapi.json"])
def test_json_ends_with_one_line_break(web, path):
    assert web("GET", path).data.endswith(b"}\n")
