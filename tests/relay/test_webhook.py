"""The sender of webhooks, against a receiver on loopback."""

import base64
import math
import time
from email.utils import formatdate

import pytest
from aiohttp import web

from raftpay.relay.endpoints import DeliveryError
from raftpay.relay.webhook import RETRY_AFTER_S_MAX, parse_retry_after
from tests.relay.receivers import Receiver, event, send_all, sender


@pytest.mark.parametrize("keys", ["", "bytes_max = 5000", "batch = 20", "batch = 20\nbytes_max = 5000"])
async def test_only_an_event_that_cannot_fit_goes_in_its_short_form(tmp_path, keys):
    events = [event(number, 2_000_000 if number == 17 else 500) for number in range(1, 31)]
    async with Receiver(lambda _, body: 413 if len(body) > 5000 else 204) as shop:  # noqa: SIM117
        async with sender(tmp_path, shop.table(keys)) as to:
            await send_all(to, events)

    assert [one["sequence"] for one in shop.taken] == list(range(1, 31))
    fetched = [one["fetch"] for one in shop.taken if "more" not in one]
    assert fetched == ["/v1/changes?after=ab-16-2&limit=1&rewinds=true"]
    assert all(len(body) <= 5000 for _, body in shop.requests) == ("bytes_max" in keys)
    assert (len(shop.requests) < 15) == ("batch" in keys)


async def test_a_batch_has_the_id_of_another_only_with_the_same_events(tmp_path):
    async with Receiver() as shop, sender(tmp_path, shop.table("batch = 3")) as to:
        for numbers in ([1, 2, 3], [1, 2, 3], [1, 3], [1, 2]):
            await to.send(list(map(event, numbers)))

    first, *ids = (headers["webhook-id"] for headers, _ in shop.requests)
    assert [id_ == first for id_ in ids] == [True, False, False]


async def test_a_proxy_passwords_of_any_letters_and_a_long_header_in_the_reply(tmp_path):
    async with Receiver() as shop, Receiver(lambda *_: web.Response(headers={"Long": "x" * 9000})) as proxy:
        text = shop.table().replace("//", "//ann:€%2F@") + f'proxy = "{proxy.url.replace("//", "//bo:pw@")}"'
        async with sender(tmp_path, text) as to:
            assert await to.send([event(1)]) == 1

    ((headers, _),) = proxy.requests
    logins = [base64.b64decode(headers[name][6:]).decode() for name in ("Authorization", "Proxy-Authorization")]
    assert (logins, shop.requests) == (["ann:€/", "bo:pw"], [])


@pytest.mark.parametrize(("status", "pause_s"), [(410, math.inf), (429, 900), (413, 900), (307, 900)])
async def test_a_refusal_says_how_long_to_wait(tmp_path, status, pause_s):
    shop = Receiver(lambda *_: web.Response(status=status, headers={"Retry-After": "900", "Location": "/other?key=1"}))
    async with shop, sender(tmp_path, shop.table()) as to:
        with pytest.raises(DeliveryError, match=str(status)) as raised:
            await to.send([event(1, 5000)])

    assert (raised.value.pause_s, len(shop.requests)) == (pause_s, 1)
    assert ("the location '/other'." in str(raised.value)) == (status == 307)


def test_retry_after_is_a_number_or_a_date():
    later = time.time() + 3600

    for date in (formatdate(later, usegmt=True), time.asctime(time.gmtime(later))):
        assert 3000 < parse_retry_after(date) <= 3600
    assert parse_retry_after("9" * 500) == RETRY_AFTER_S_MAX
    assert {
        parse_retry_after(text) for text in ("", "-1", "nan", "²", "soon", formatdate(0), "1 Jan 99999999999 0:0")
    } == {0}
