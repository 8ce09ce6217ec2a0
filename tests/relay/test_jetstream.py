"""The sender to JetStream, against real NATS servers."""

import asyncio
import base64
import binascii
import contextlib
import json
import subprocess
from pathlib import Path

import nats.errors
import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from nats.js import JetStreamContext
from nats.js.api import RePublish, StreamSource

from raftpay.errors import ConfigError
from raftpay.relay.endpoints import ANSWER_S_MAX, DeliveryError, Nats
from raftpay.relay.jetstream import NatsConnection
from tests.relay.receivers import Brokers, event, send_all, sender, until

pytestmark = pytest.mark.usefixtures("outside_programs")


def sequences(events):
    return [one["sequence"] for one in events]


@pytest.mark.medium
async def test_no_event_overtakes_one_that_the_stream_refuses(tmp_path):
    events = [event(number, {20: 9000, 150: 2_000_000}.get(number, 0)) for number in range(1, 201)]
    async with (
        Brokers(tmp_path, 3) as bus,
        await bus.connect() as client,
        sender(tmp_path, bus.table("replicas = 3")) as to,
    ):

        async def try_sending(some):
            with contextlib.suppress(DeliveryError):
                await send_all(to, some)
                return True

        await until(lambda: try_sending(events[:1]))
        config = (await bus.wait_stored(1)).config
        await client.jetstream(timeout=60).update_stream(config, max_msg_size=5000)

        assert (await to.send(events[1:100]), config.num_replicas) == (18, 3)
        await send_all(to, events[19:100])
        await to.send_test()
        await until(lambda: try_sending(events[90:]))

        stored = await bus.stored()
        assert sequences(stored) == [*range(1, 101), 0, *range(101, 201)]
        assert sequences(each for each in stored if "fetch" in each) == [20, 150]


@pytest.mark.parametrize("other", ["two", "one.two"])
async def test_two_endpoints_share_a_stream_one_event_at_a_time(tmp_path, other):
    events = list(map(event, range(1, 51)))
    async with Brokers(tmp_path) as bus:
        text = bus.table('subject = "one"') + bus.table(f'subject = "{other}"', name="other")
        async with sender(tmp_path, text) as one, sender(tmp_path, text, 1) as two:
            assert [await to.send(events) for to in (one, two)] == [1, 1]
            await asyncio.gather(send_all(one, events), send_all(two, events))

        for subject in ("one", other):
            assert sequences(await bus.stored(f"{subject}.transaction.made")) == list(range(1, 51))


@pytest.mark.medium
@pytest.mark.parametrize("is_empty", [True, False])
async def test_an_event_that_another_stream_has_taken_is_not_confirmed(tmp_path, is_empty):
    async with Brokers(tmp_path) as bus, await bus.connect() as client, sender(tmp_path, bus.table()) as to:
        streams = client.jetstream()
        await streams.add_stream(name="S", subjects=["pay.>"])
        with pytest.raises(DeliveryError, match=r"no stream takes raftpay.>: S is down, or lacks that subject"):
            await to.send([event(1)])
        await streams.add_stream(name="TRIAL", subjects=["raftpay.>"])
        if not is_empty:
            await streams.publish("raftpay.old")

        # The second attempt at the event gets the answer "duplicate".
        for attempt in (to.send_test, lambda: to.send([event(1), event(2)]), lambda: to.send([event(1), event(2)])):
            with pytest.raises(DeliveryError, match=r"the stream TRIAL takes raftpay.>, expected S"):
                await attempt()

        await streams.delete_stream("TRIAL")
        await streams.update_stream(name="S", subjects=["raftpay.>"])
        await send_all(to, [event(1), event(2)])
        assert sequences(await bus.stored()) == [1, 2]


async def test_an_event_keeps_its_id_however_long_ago_an_earlier_event_was_in_process(tmp_path):
    """Only a replicated stream of a newer NATS answers "in process", so a subscriber plays the stream."""
    ids = []

    async def answer(message):
        ids.append(message.headers["Nats-Msg-Id"])
        ack = {"seq": len(ids)} if len(ids) % 2 == 0 else {"error": {"err_code": 10158, "description": "in process"}}
        await client.publish(message.reply, json.dumps({"stream": "S", **ack}).encode())

    async with Brokers(tmp_path) as bus, await bus.connect() as client:
        await client.subscribe("raftpay.>", cb=answer)
        await client.flush()
        async with sender(tmp_path, f'[nats.bus]\nurl = "{bus.url}"\nafter = "start"') as to:
            for number in (1, 2):
                with pytest.raises(DeliveryError, match="in process"):
                    await to.send([event(number)])
                assert await to.send([event(number)]) == 1
                to._in_process_since_s -= ANSWER_S_MAX + 1

    assert ids == ["raftpay:ab-1-2"] * 2 + ["raftpay:ab-2-2"] * 2


async def test_a_server_that_wants_the_tls_handshake_first_is_explained(tmp_path):
    """Such a server hangs up without a greeting. NATS has the setting only from 2.10.4 on."""
    async with await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1") as server:
        text = f'[nats.bus]\nurl = "tls://127.0.0.1:{server.sockets[0].getsockname()[1]}"\nafter = "start"'
        assert "handshake_first" in await outcome(tmp_path, text)


@pytest.mark.parametrize("streams_before", [0, 256])
async def test_a_stream_that_has_this_one_as_its_source_gets_every_event(tmp_path, streams_before):
    async with Brokers(tmp_path) as bus, await bus.connect() as client, sender(tmp_path, bus.table()) as to:
        streams = client.jetstream()
        # NATS lists the streams by name, in pages of 256.
        for number in range(streams_before):
            await streams.add_stream(name=f"A{number}", storage="memory")
        await streams.add_stream(name="S", subjects=["raftpay.>"])
        await streams.add_stream(name="ALL", subjects=["more"], sources=[StreamSource("S")])
        await streams.publish("more")

        await send_all(to, list(map(event, range(1, 21))))

        async def has_all():
            return (await streams.stream_info("ALL")).state.messages == 21

        await until(has_all)


async def test_a_stream_that_stores_what_this_one_republishes_gets_every_event(tmp_path):
    async with Brokers(tmp_path) as bus, await bus.connect() as client, sender(tmp_path, bus.table()) as to:
        streams = client.jetstream()
        await streams.add_stream(name="S", subjects=["raftpay.>"], republish=RePublish("raftpay.>", "shop.>"))
        await streams.add_stream(name="SHOP", subjects=["shop.>"])
        await streams.publish("shop.more")

        await send_all(to, list(map(event, range(1, 21))))

        async def has_all():
            return (await streams.stream_info("SHOP")).state.messages == 21

        await until(has_all)


async def test_an_unanswered_query_about_the_stream_is_asked_again(tmp_path, monkeypatch):
    async def unanswered(*_):
        raise nats.errors.TimeoutError

    async with Brokers(tmp_path) as bus, sender(tmp_path, bus.table()) as to:
        await to.send_test()
        with monkeypatch.context() as patch:
            patch.setattr("raftpay.relay.jetstream._ASK_AGAIN_S_FIRST", 0)
            patch.setattr(JetStreamContext, "stream_info", unanswered)
            assert await to.send([event(1), event(2)]) == 1
        assert await to.send([event(2), event(3)]) == 2


async def test_a_forbidden_query_about_the_stream_is_called_forbidden(tmp_path, caplog):
    users = 'authorization {users: [{user: u, password: p, permissions: {publish: {deny: "$JS.API.STREAM.INFO.>"}}}]}'

    caplog.set_level("INFO", "raftpay.relay")
    async with Brokers(tmp_path, settings=users) as bus:
        bus.url = bus.url.replace("//", "//u:p@")
        async with await bus.connect() as client, sender(tmp_path, bus.table().replace('stream = "S"', "")) as to:
            await client.jetstream().add_stream(name="S", subjects=["raftpay.>"])
            assert await to.send([event(1), event(2)]) == 1
    assert "may not read the stream's description" in caplog.text


@pytest.mark.parametrize(("key", "window_s"), [("", 3600), ("duplicate_window_s = 120", 120)])
async def test_a_new_stream_gets_the_duplicate_window_of_the_file(tmp_path, key, window_s):
    async with Brokers(tmp_path) as bus, sender(tmp_path, bus.table(key)) as to:
        await to.send([event(1)])
        assert (await bus.wait_stored(1)).config.duplicate_window == window_s


async def test_the_reply_of_a_plain_subscriber_is_no_acknowledgement(tmp_path, monkeypatch):
    async def reply(message):
        for data in (b"", b"+ACK", b"{}", b"\xff"):
            await client.publish(message.reply, data)

    async with Brokers(tmp_path) as bus, await bus.connect() as client:
        async with sender(tmp_path, bus.table().replace('stream = "S"', "")) as to:
            with pytest.raises(DeliveryError, match="no stream takes"):
                await to.send([event(1)])
            await client.subscribe("raftpay.>", cb=reply)
            await client.flush()
            with monkeypatch.context() as patch:
                patch.setattr("raftpay.relay.jetstream._ACK_S_MAX", 0.2)
                with pytest.raises(DeliveryError, match="no acknowledgement"):
                    await to.send([event(1)])
        async with sender(tmp_path, bus.table()) as to:
            assert await to.send([event(1), event(2)]) == 2


async def outcome(folder, text):
    try:
        async with sender(folder, text) as to:
            return "stored" * await to.send([event(1)])
    except DeliveryError as error:
        return str(error)


async def test_a_password_is_percent_encoded_and_tls_is_never_plain_text(tmp_path):
    async with Brokers(tmp_path, settings='authorization {user: ann, password: "a/b%41"}') as bus:

        def table(start, more=""):
            return bus.table(more, url=bus.url.replace("nats://", start))

        assert await outcome(tmp_path, table("nats://ann:a%2Fb%2541@")) == "stored"
        assert "Authorization" in await outcome(tmp_path, table("nats://ann:a/b%41@"))
        assert "secure connection" in await outcome(tmp_path, table("tls://ann:a%2Fb%2541@"))
        assert "found 1, expected 3" in await outcome(tmp_path, table("nats://ann:a/b%2541@", "replicas = 3"))


class NKey:
    """kind: the first letter of its public name."""

    def __init__(self, kind):
        self._key, prefix = Ed25519PrivateKey.generate(), (ord(kind) - ord("A")) << 3
        self.name = self._encoded(bytes([prefix]) + self._key.public_key().public_bytes_raw())
        self.seed = self._encoded(bytes([144 | prefix >> 5, prefix << 3 & 255]) + self._key.private_bytes_raw())

    @staticmethod
    def _encoded(raw):
        return base64.b32encode(raw + binascii.crc_hqx(raw, 0).to_bytes(2, "little")).decode().rstrip("=")

    def jwt(self, subject, **claims):
        def part(raw):
            return base64.urlsafe_b64encode(raw).decode().rstrip("=")

        body = {"iss": self.name, "sub": subject.name, "nats": {"version": 2, **claims}}
        signed = ".".join(part(json.dumps(one).encode()) for one in ({"typ": "JWT", "alg": "ed25519-nkey"}, body))
        return f"{signed}.{part(self._key.sign(signed.encode()))}"


async def test_a_server_may_ask_for_a_certificate_and_a_credentials_file(tmp_path):
    made = "openssl req -x509 -newkey ed25519 -nodes -subj /CN=x -addext subjectAltName=IP:127.0.0.1 -keyout k -out c"
    await asyncio.to_thread(subprocess.run, made.split(), cwd=tmp_path, check=True, capture_output=True)
    operator, system, account, user = map(NKey, "OAAU")
    free = dict.fromkeys(("subs", "data", "payload"), -1)
    limits = free | dict.fromkeys(("conn", "disk_storage", "streams"), -1)
    (tmp_path / "creds").write_text(
        f"-----BEGIN NATS USER JWT-----\n{account.jwt(user, type='user', **free)}\n------END NATS USER JWT------\n\n"
        f"-----BEGIN USER NKEY SEED-----\n{user.seed}\n------END USER NKEY SEED------\n"
    )
    settings = f"""
        tls {{cert_file: c, key_file: k, ca_file: c, verify: true}}
        operator: {operator.jwt(operator, type="operator")}
        system_account: {system.name}
        resolver: MEMORY
        resolver_preload {{
            {system.name}: {operator.jwt(system, type="account", limits=free)}
            {account.name}: {operator.jwt(account, type="account", limits=limits)}
        }}"""

    keys = ['ca_file = "c"\n', 'certificate_file = "c"\nkey_file = "k"\n', 'credentials_file = "creds"\n']
    async with Brokers(tmp_path, settings=settings) as bus:
        assert await outcome(tmp_path, bus.table("".join(keys))) == "stored"
        for missing in keys:
            assert "no connection" in await outcome(tmp_path, bus.table("".join(keys).replace(missing, "")))


def connection_to(url, **settings):
    """It only checks the settings, and does not connect."""
    return NatsConnection(Nats(url=url, after="start", **settings), Path(), [], lambda: None)


@pytest.mark.fast
@pytest.mark.parametrize(
    "url",
    ["nats://relay:secret@bus.invalid:4222", "nats://127.0.0.1:1,nats://bus.invalid", "nats://localhost@bus.invalid"],
)
def test_plain_text_to_another_machine_needs_a_permission(url):
    with pytest.raises(ConfigError, match=r"in the clear\. Use tls://, or set allow_plaintext = true"):
        connection_to(url)

    assert connection_to(url, allow_plaintext=True)


@pytest.mark.fast
@pytest.mark.parametrize(
    "url", ["nats://relay:secret@localhost:4222", "nats://127.0.0.1, nats://[::1]:4222", "tls://bus.invalid:4222"]
)
def test_loopback_and_tls_need_no_permission(url):
    assert connection_to(url)
