"""The parser's shortcuts agree with its full checks, and a connection reads every body whole."""

import itertools
import json
import re

import msgspec
import pytest

from raftpay.gateway import request_parser
from raftpay.gateway.api.transfers import AccountTransfersParams, OpenHolds
from raftpay.gateway.problems import ProblemError
from tests.gateway.web import request_of

KEYS = ('"a"', r'"\u0061"', '"b"', r'"\""', r'"\u0022"', '""')
VALUES = ("1", "1e999", r'"\u0022\u0022"', r'"\":"', r'"\\"', '{"a":1,"a" :2}', '[{"a":1},{"a":"é"}]')


@pytest.mark.parametrize("id_", ["order 1", "my order"])
def test_a_new_id_with_a_space_is_refused_for_the_space(id_):
    with pytest.raises(ProblemError, match=f"found '{id_}', expected .* without spaces"):
        request_parser.check_path_id(id_, "PUT")


def test_a_key_that_stands_twice_is_found_however_it_is_written():
    def has_twice(text):
        repeats = []
        json.loads(text, object_pairs_hook=lambda pairs: repeats.append(len(dict(pairs)) < len(pairs)))
        return any(repeats)

    def is_refused(text):
        try:
            request_parser.decode_body(text.encode(), decoder)
        except ProblemError as error:
            return "twice" in error.problem.detail
        return False

    decoder, pairs = msgspec.json.Decoder(msgspec.Raw), [f"{key}: {value}" for key in KEYS for value in VALUES]
    texts = [f"{{{one}, {other}}}" for one, other in itertools.product(pairs, repeat=2)]

    assert [*filter(is_refused, texts)] == [*filter(has_twice, texts)] != texts


@pytest.mark.parametrize(("depth", "count"), [(1, 2), (1, 300), (40, 9)])
def test_a_key_that_stands_twice_is_found_among_many_keys_and_around_nested_objects(depth, count):
    pairs = "".join(f'"k{number}": "}}{{", ' for number in range(count))
    nested = '{"k0": ' * (depth - 1) + "0" + "}" * (depth - 1)
    decoder = msgspec.json.Decoder()

    assert len(request_parser.decode_body(f'{{{pairs}"in": {nested}, "last": 1}}'.encode(), decoder)) == count + 2
    for again in ("k0", "in"):
        with pytest.raises(ProblemError, match=f"'{again}' stands twice"):
            request_parser.decode_body(f'{{{pairs}"in": {nested}, "{again}": 1}}'.encode(), decoder)


def test_a_remembered_query_is_used_only_for_the_same_parameters_of_the_same_route():
    def parsed(target, kind):
        return request_parser.query_of(request_of(target), kind)

    assert parsed("/a#?limit=7", OpenHolds) == OpenHolds()
    assert parsed("/a?limit=7", OpenHolds) == OpenHolds(limit=7)
    assert parsed("/a?limit=7", AccountTransfersParams) == AccountTransfersParams(limit=7)
    assert parsed("/b?limit=7", OpenHolds) is parsed("/c?limit=7", OpenHolds)
    for _ in range(2):
        with pytest.raises(ProblemError):
            parsed("/a?limit=0", OpenHolds)


def test_pipelined_requests_are_all_read_although_the_connection_must_pause(web, accounts):
    def request(number, padding, more=""):
        body = json.dumps({"debit_account": accounts[0], "credit_account": accounts[1], "amount": "1"})
        body = f'{{"transfers": [{{"id": "{accounts[0]}-{number}", {body[1:]}]{" " * padding}}}'
        head = f"POST /v1/batches HTTP/1.1\r\nContent-Type: application/json\r\nHost: localhost\r\n{more}"
        return f"{head}Content-Length: {len(body)}\r\n\r\n{body}".encode()

    paddings = [0] * 40 + [3_000_000, 0, 3_000_000] + [0] * 40
    sent = [*itertools.starmap(request, enumerate(paddings)), request(len(paddings), 0, "Connection: close\r\n")]

    replies = web.raw(b"".join(sent))

    assert [*map(int, re.findall(rb'-(\d+)","result":"created"', replies))] == [*range(len(sent))]
