"""Peers over real sockets on loopback: who is let in, what is delivered, what garbage does."""

import asyncio
import re
import socket
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from msgspec import structs

from raftpay.admin.certificates import make_authorities, make_node_certificate
from raftpay.core.raft.io import transport
from raftpay.core.raft.io.transport import HELLO_BYTES_MAX, version_problem
from raftpay.core.raft.messages import (
    AppendEntries,
    Heartbeat,
    Hello,
    HelloReply,
    LogEntry,
    Message,
    TimeoutNow,
    Vote,
    decode,
    encode,
)
from raftpay.core.raft.options import RaftOptions
from raftpay.errors import ConfigError
from raftpay.support.wire.frames import FrameDecoder, encode_frame
from raftpay.support.wire.sockets import Listener, listen
from raftpay.support.wire.tls import NodeTls
from tests.core.raft.loopback_peers import DEADLINE_S, Peer, dial, free_addresses, hello_from, receive, running_peers
from tests.harness.waiting import until


async def test_messages_arrive_in_the_order_they_were_sent() -> None:
    async with running_peers() as peers:
        await peers[0].wait_event("connected", "n2")

        for term in range(100):
            peers[0].transport.send("n2", Vote(term))

        assert [await peers[1].wait_event("received", "n1") for _ in range(100)] == [Vote(term) for term in range(100)]


async def test_a_peer_that_stops_is_noticed_and_found_again() -> None:
    async with running_peers(started=2) as peers:
        await peers[0].wait_event("connected", "n2")
        await peers[1].wait_event("connected", "n1")

        await peers[1].transport.stop()
        await peers[0].wait_event("hung up", "n2")
        await peers[0].wait_event("disconnected", "n2")
        again = Peer(peers[1].options)
        await again.transport.start()

        try:
            await peers[0].wait_event("connected", "n2")
            peers[0].transport.send("n2", Vote(5))
            assert await again.wait_event("received", "n1") == Vote(5)
        finally:
            await again.transport.stop()


@pytest.mark.parametrize(
    ("hello", "reason"),
    [
        (hello_from("n2", "n1", cluster="two"), "n1 belongs to cluster one, the caller to two"),
        (hello_from("n2", "n1", version=99), "n1 speaks version 4 of the peer protocol, the caller 99"),
        (hello_from("n2", "n1", founding_id=2), "n1 and the caller have different founding ids for cluster one"),
        (hello_from("n2", "n3"), "this is n1's address, the caller expected n3"),
        (hello_from("n9", "n1"), "n9 is not a member of the cluster as n1 knows it"),
        (hello_from("n1", "n1", members_index=9), "two nodes run under the same name"),
    ],
)
async def test_a_caller_who_does_not_belong_here_is_told_why(hello: Hello, reason: str) -> None:
    async with running_peers(started=1) as peers:
        reader, writer = await dial(peers[0])

        writer.write(encode_frame(encode(hello)))
        reply = await receive(reader)

        assert isinstance(reply, HelloReply)
        assert reason in reply.refusal
        assert await reader.read() == b""
        writer.close()


@pytest.mark.parametrize(
    "garbage",
    [
        b"GET / HTTP/1.1\r\nHost: here\r\n\r\n",
        b"\x00" * 64,
        b"\xff" * 64,
        encode_frame(b"no msgpack"),
        encode_frame(encode(TimeoutNow(3))),
        encode_frame(b"\x97\x07\x01\xff\x01\x01\x01\x90"),
        encode_frame(bytes(HELLO_BYTES_MAX + 1))[:9],
        bytes(HELLO_BYTES_MAX + 1),
    ],
    ids=["http", "zeros", "ones", "framed text", "no hello first", "negative index", "begins a long one", "a flood"],
)
async def test_garbage_on_the_peer_port_closes_that_connection_only(garbage: bytes) -> None:
    async with running_peers() as peers:
        await peers[0].wait_event("connected", "n2")
        reader, writer = await dial(peers[1])

        writer.write(garbage)
        assert await reader.read() == b""
        writer.close()

        peers[0].transport.send("n2", Vote(1))
        assert await peers[1].wait_event("received", "n1") == Vote(1)


async def test_garbage_from_many_callers_is_logged_once_and_then_counted(caplog) -> None:
    async with running_peers(started=1) as peers:

        async def send_garbage() -> None:
            reader, writer = await dial(peers[0])
            writer.write(encode_frame(b"no msgpack"))
            assert await reader.read() == b""
            writer.close()

        for _ in range(3):
            await send_garbage()
        peers[0].transport._log_throttle._next_s = 0.0  # The minute is over.
        await send_garbage()

    assert caplog.text.count("peer connection closed") == 1
    assert "more unauthenticated connections closed count=2" in caplog.text


async def test_the_newest_connection_of_a_peer_silences_the_older_one() -> None:
    """S6: stock goes on reading the old socket after the new one."""
    async with running_peers(started=1) as peers:
        older_reader, older = await dial(peers[0])
        older.write(encode_frame(encode(hello_from("n2", "n1"))))
        assert await receive(older_reader) == HelloReply("")
        newer_reader, newer = await dial(peers[0])
        newer.write(encode_frame(encode(hello_from("n2", "n1"))))
        assert await receive(newer_reader) == HelloReply("")

        assert await older_reader.read() == b""
        newer.write(encode_frame(encode(Vote(2))))

        assert await peers[0].wait_event("received", "n2") == Vote(2)
        for writer in (older, newer):
            writer.close()


@pytest.mark.parametrize(
    ("dials", "is_used", "count"),
    [(3, True, 0), (20, True, 1), (20, False, 0)],
    ids=["a few", "two processes", "attempts that piled up while this node stood still"],
)
async def test_two_processes_under_one_name_are_reported_once(caplog, dials, is_used, count):
    async with running_peers(started=1) as peers:
        writers = []
        for _ in range(dials):
            reader, writer = await dial(peers[0])
            writer.write(encode_frame(encode(hello_from("n2", "n1"))))
            assert await receive(reader) == HelloReply("")
            if is_used:
                writer.write(encode_frame(encode(Vote(2))))
                await peers[0].wait_event("received", "n2")
            writers.append(writer)
        for writer in writers:
            writer.close()

    addresses = re.findall("two processes seem to run under the same name.*addresses=(.*)", caplog.text)
    assert [pair.count("127.0.0.1:") for pair in addresses] == [2] * count


Streams = asyncio.Queue[tuple[asyncio.StreamReader, asyncio.StreamWriter]]


@asynccontextmanager
async def silent_peer(**options: float) -> AsyncIterator[tuple[Peer, Streams]]:
    """The transport of n1. What it dials as n2 comes to the test, which alone answers."""
    streams: Streams = asyncio.Queue()
    listener = await asyncio.start_server(lambda *stream: streams.put_nowait(stream), "127.0.0.1", 0)
    port, (own, third) = listener.sockets[0].getsockname()[1], free_addresses(2)
    peer = Peer(RaftOptions("n1", "one", {"n1": own, "n2": f"127.0.0.1:{port}", "n3": third}, **options))
    await peer.transport.start()
    try:
        yield peer, streams
    finally:
        await peer.transport.stop()
        listener.close()


@pytest.mark.unhurried
async def test_a_heartbeat_does_not_wait_for_the_megabytes_before_it(monkeypatch: pytest.MonkeyPatch) -> None:
    """The other side reads nothing until all is sent, as if the link were slow."""
    # The kernel would end the connection if this process stood still for that long.
    monkeypatch.setattr("raftpay.support.wire.sockets.UNACKNOWLEDGED_MS_MAX", 0)

    async with silent_peer() as (peer, streams):
        reader, writer = await streams.get()
        assert isinstance(await receive(reader), Hello)
        writer.write(encode_frame(encode(HelloReply(""))))
        await peer.wait_event("connected", "n2")

        entries, heartbeat = AppendEntries(1, 1, 1, 1, [LogEntry(2, 1, bytes(20 << 20))]), Heartbeat(1, 1, 1, 1)
        peer.transport.send("n2", entries)
        peer.transport.send("n2", heartbeat)

        decoder, received = FrameDecoder(21 << 20), list[Message]()
        while len(received) < 2:
            data = await reader.read(1 << 20)
            assert data, "closed before both messages came"
            received += map(decode, decoder.feed(data))
        assert received == [heartbeat, entries]
        writer.close()
        await writer.wait_closed()


@pytest.mark.unhurried
async def test_a_dial_without_an_answer_is_begun_anew_when_the_peer_calls(monkeypatch: pytest.MonkeyPatch) -> None:
    """What was dialled into a broken network may hang for seconds after it works again."""
    monkeypatch.setattr(transport, "HELLO_TIMEOUT_S", 1000.0)
    monkeypatch.setattr(transport, "STALE_DIAL_S", -1.0)

    async with silent_peer() as (peer, streams):
        _, unanswered = await streams.get()
        reader, writer = await dial(peer)
        writer.write(encode_frame(encode(hello_from("n2", "n1"))))
        assert await receive(reader) == HelloReply("")

        _, again = await streams.get()
        again.write(encode_frame(encode(HelloReply(""))))

        # The end of the first connection is reported after the second dial has begun, and must not end that too.
        await peer.wait_event("connected", "n2")
        for stream in (unanswered, writer, again):
            stream.close()


async def test_the_owner_learns_of_bytes_that_are_not_a_whole_message_yet() -> None:
    async with running_peers(started=1) as peers:
        reader, writer = await dial(peers[0])
        writer.write(encode_frame(encode(hello_from("n2", "n1"))))
        assert await receive(reader) == HelloReply("")

        writer.write(encode_frame(bytes(1000))[:500])

        await peers[0].wait_event("receiving", "n2")
        hello_bytes = len(encode_frame(encode(hello_from("n2", "n1"))))
        assert peers[0].transport.received_bytes("n2") == hello_bytes + 500
        assert peers[0].transport.received_bytes("n3") == 0
        writer.close()
        await writer.wait_closed()


async def test_a_caller_with_a_later_configuration_is_heard_and_answered_though_unknown() -> None:
    async with running_peers(started=1) as peers:
        stranger = Peer(
            replace(peers[1].options, name="n9", peers={**peers[1].options.peers, "n9": free_addresses(1)[0]})
        )
        stranger.transport.set_peers({"n1": peers[0].options.peers["n1"]})
        stranger.members_index = 6
        await stranger.transport.start()
        try:
            await stranger.wait_event("connected", "n1")
            await peers[0].wait_event("introduced", "n9")
            await peers[0].wait_event("connected", "n9")
            peers[0].transport.send("n9", Vote(3))
            assert await stranger.wait_event("received", "n1") == Vote(3)
        finally:
            await stranger.transport.stop()


async def test_peers_that_are_no_longer_wanted_are_hung_up_on_and_others_dialled() -> None:
    async with running_peers() as peers:
        # Either may connect first.
        awaited = {("connected", "n2"), ("connected", "n3")}
        while awaited:
            kind, name, _ = await peers[0].events.get()
            awaited.discard((kind, name))

        peers[0].transport.set_peers({"n3": peers[0].options.peers["n3"]})

        await peers[0].wait_event("disconnected", "n2")
        await peers[1].wait_event("hung up", "n1")
        peers[0].transport.send("n2", Vote(1))
        peers[0].transport.send("n3", Vote(2))
        assert await peers[2].wait_event("received", "n1") == Vote(2)

        peers[0].transport.set_peers({name: peers[0].options.peers[name] for name in ("n2", "n3")})
        await peers[0].wait_event("connected", "n2")


async def test_a_peer_that_calls_while_a_node_reconnects_is_not_called_a_stranger(monkeypatch, caplog) -> None:
    async with running_peers(started=1) as peers:
        node = peers[0].transport
        on_message = node._on_message

        def reconnect_first(connection, message):
            asyncio.get_running_loop().call_soon(node.set_peers, node._peers)
            node.set_peers({})
            on_message(connection, message)

        monkeypatch.setattr(node, "_on_message", reconnect_first)
        for is_reconnecting in (True, False):
            reader, writer = await dial(peers[0])
            writer.write(encode_frame(encode(hello_from("n2", "n1"))))
            if is_reconnecting:
                assert await reader.read() == b""
                monkeypatch.undo()
            else:
                assert await receive(reader) == HelloReply("")
            writer.close()
            await writer.wait_closed()
    assert "never added" not in caplog.text


async def test_a_port_in_use_is_named_with_what_to_do() -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        members = dict(zip(("n1", "n2", "n3"), [address, *free_addresses(2)], strict=True))
        peer = Peer(RaftOptions("n1", "one", members))

        with pytest.raises(ConfigError, match=rf"cannot listen for peers on {address}: .*in use.*Stop"):
            await peer.transport.start()
        await peer.transport.stop()


def test_options_refuse_a_heartbeat_that_is_too_slow_for_the_election_timeout() -> None:
    options = RaftOptions("n1", "one", {"n1": "a:1", "n2": "b:1", "n3": "c:1"})

    with pytest.raises(ConfigError, match="3 x heartbeat_s < election_timeout_min_s"):
        replace(options, heartbeat_s=0.2)


def test_options_refuse_a_name_that_is_not_in_the_cluster() -> None:
    with pytest.raises(ConfigError, match="node n4 is not one of the cluster's nodes: n1, n2"):
        RaftOptions("n4", "one", {"n1": "a:1", "n2": "b:1"})


async def test_a_peer_with_a_certificate_of_another_authority_is_reported(tmp_path: Path, caplog) -> None:
    members = dict(zip(("n1", "n2"), free_addresses(2), strict=True))
    for name in members:
        (tmp_path / name).mkdir()
        make_authorities("one", tmp_path / name)
        make_node_certificate("one", tmp_path / name, name)

    peers = [
        Peer(RaftOptions(name, "one", members, tls=NodeTls("one", name, tmp_path / name / f"node-{name}.crt")))
        for name in members
    ]
    for peer in peers:
        await peer.transport.start()
    try:
        await until(lambda: "peer refuses the connection peer=n2" in caplog.text)
        assert "certificate" in caplog.text
        assert peers[0].events.empty()
    finally:
        for peer in peers:
            await peer.transport.stop()


async def test_a_node_is_heard_only_under_the_name_in_its_certificate(tmp_path: Path) -> None:
    make_authorities("one", tmp_path)
    for name in ("n1", "n2"):
        make_node_certificate("one", tmp_path, name)

    members = dict(zip(("n1", "n2", "n3"), free_addresses(3), strict=True))
    first, second = (
        Peer(RaftOptions(name, "one", members, tls=NodeTls("one", name, tmp_path / f"node-{name}.crt")))
        for name in ("n1", "n2")
    )
    await first.transport.start()
    await second.transport.start()
    try:
        async with asyncio.timeout(DEADLINE_S):
            await first.wait_event("connected", "n2")
            await second.wait_event("connected", "n1")

            context = second.options.tls.call("n1").context  # type: ignore[union-attr]  # it was given above
            host, port = members["n1"].split(":")
            stream = await asyncio.open_connection(host, int(port), ssl=context, server_hostname="n1.one.raftpay")
            stream[1].write(encode_frame(encode(hello_from("n3", "n1"))))
            reply = await receive(stream[0])
            stream[1].close()

            assert isinstance(reply, HelloReply)
            assert "claims to be n3, its certificate is for ['n2.one.raftpay', 'node.raftpay']" in reply.refusal
    finally:
        await first.transport.stop()
        await second.transport.stop()


@pytest.mark.usefixtures("loopback_addresses")
async def test_a_node_calls_from_its_own_peer_address() -> None:
    called: asyncio.Queue[str] = asyncio.Queue()

    async def take(_reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        called.put_nowait(writer.get_extra_info("peername")[0])
        writer.close()

    listener = await asyncio.start_server(take, "127.0.0.1", 0)
    port = listener.sockets[0].getsockname()[1]
    own, third = free_addresses(2)
    own = own.replace("127.0.0.1", "127.0.0.9")
    peer = Peer(RaftOptions("n1", "one", {"n1": own, "n2": f"127.0.0.1:{port}", "n3": third}))
    await peer.transport.start()
    try:
        async with asyncio.timeout(DEADLINE_S):
            assert await called.get() == "127.0.0.9"
    finally:
        await peer.transport.stop()
        listener.close()
        await listener.wait_closed()


@pytest.mark.parametrize("in_dns", ["127.0.0.3", "127.0.0.2"], ids=["fresh", "stale"])
@pytest.mark.usefixtures("loopback_addresses")
async def test_a_host_that_has_moved_is_found_under_its_name(monkeypatch: pytest.MonkeyPatch, in_dns: str) -> None:
    addresses, real = {"pay-host": "127.0.0.2"}, socket.getaddrinfo
    monkeypatch.setattr(
        socket, "getaddrinfo", lambda host, *rest, **more: real(addresses.get(host, host), *rest, **more)
    )
    ports: list[Callable[[str], bool]] = []

    async def noted(*options: Any, is_expected: Callable[[str], bool], **more: Any) -> Listener:  # Any: as listen
        ports.append(is_expected)
        return await listen(*options, is_expected=is_expected, **more)

    monkeypatch.setattr(transport, "listen", noted)

    here, there, third = free_addresses(3)
    port = there.rpartition(":")[2]
    peer = Peer(RaftOptions("n1", "one", {"n1": here, "n2": f"pay-host:{port}", "n3": third}))
    moving = [
        Peer(RaftOptions("n2", "one", {"n1": here, "n2": f"{address}:{port}", "n3": third}))
        for address in ("127.0.0.2", "127.0.0.3")
    ]
    await peer.transport.start()
    try:
        async with asyncio.timeout(DEADLINE_S):
            await moving[0].transport.start()
            await peer.wait_event("connected", "n2")
            assert ports[0]("127.0.0.2")
            await moving[0].transport.stop()
            addresses["pay-host"] = in_dns
            await moving[1].transport.start()
            await peer.wait_event("connected", "n2")
            assert (ports[0]("127.0.0.2"), ports[0]("127.0.0.3")) == (False, True)
    finally:
        for one in (peer, *moving):
            await one.transport.stop()


async def test_a_connection_whose_hello_is_unanswered_ends_when_its_peer_is_no_longer_wanted() -> None:
    async with running_peers(started=1) as peers:
        callers: asyncio.Queue[tuple[asyncio.StreamReader, asyncio.StreamWriter]] = asyncio.Queue()
        host, _, port = peers[0].options.peers["n2"].rpartition(":")
        async with await asyncio.start_server(lambda *caller: callers.put_nowait(caller), host, int(port)):
            reader, writer = await callers.get()
            await receive(reader)

            peers[0].transport.set_peers({})

            assert await reader.read() == b""
            writer.close()


async def greet(peer: Peer, *sent: Message) -> tuple[Message, asyncio.StreamReader, asyncio.StreamWriter]:
    """Send messages in one piece on a new connection, and return the first reply with the connection."""
    reader, writer = await dial(peer)
    writer.write(b"".join(encode_frame(encode(message)) for message in sent))
    return await receive(reader), reader, writer


async def wait_hung_up(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    assert await reader.read() == b""
    writer.close()


@pytest.mark.parametrize("release", ["", "0.13.0", "0.9.0", "unknown"])
async def test_a_member_of_a_release_that_is_too_old_is_refused_and_the_operator_is_told(release: str) -> None:
    async with running_peers(started=1) as peers:
        reply, *stream = await greet(peers[0], structs.replace(hello_from("n2", "n1"), release=release))
        await wait_hung_up(*stream)

        assert reply.refusal.startswith("n2 runs a release before 0.14.0")
        assert version_problem(peers[0].transport.refusal()) == reply.refusal


@pytest.mark.parametrize("release", ["0.14.0", "0.14.1", "0.100.0", "1.0.0rc1"])
def test_a_member_of_the_last_release_or_a_later_one_is_accepted(release: str) -> None:
    hello = structs.replace(hello_from("n2", "n1"), release=release)

    assert transport.refusal(hello_from("n1", "n2"), hello, {"n2"}) == ""


@pytest.mark.parametrize(("theirs", "age"), [(3, "an older"), (5, "a newer")])
def test_a_refusal_for_the_protocol_version_says_which_side_to_upgrade(theirs: int, age: str) -> None:
    reason = transport.refusal(hello_from("n2", "n1", version=theirs), hello_from("n1", "n2", version=4), {"n1"})

    assert f"n2, which runs {age} release" in version_problem(reason)


@pytest.mark.parametrize("address", ["", "no port", "host:0", "2\x07:n"])
async def test_an_unknown_caller_whose_address_cannot_be_dialled_is_refused_and_forgotten(address: str) -> None:
    async with running_peers(started=1) as peers:
        reply, *stream = await greet(peers[0], hello_from("n9", "n1", address=address, members_index=6))
        await wait_hung_up(*stream)
        peers[0].transport.set_peers({"n2": peers[0].options.peers["n2"]})

        assert f"n9 gives the address {address!r}, expected host:port" in reply.refusal
        assert [*peers[0].transport._diallers] == ["n2"]


async def test_nothing_is_heard_after_a_refused_hello() -> None:
    async with running_peers(started=1) as peers:
        _, *stream = await greet(peers[0], hello_from("n9", "n1"), hello_from("n2", "n1"), Vote(1))
        await wait_hung_up(*stream)

        assert peers[0].events.empty()


async def test_a_second_hello_closes_the_connection_and_names_the_peer(caplog: pytest.LogCaptureFixture) -> None:
    async with running_peers(started=1) as peers:
        _, reader, writer = await greet(peers[0], hello_from("n2", "n1"))

        writer.write(encode_frame(encode(hello_from("n3", "n1"))))

        await wait_hung_up(reader, writer)
        assert "peer=n2 error=a second hello" in caplog.text


async def test_a_hello_may_come_in_pieces_and_the_owner_hears_nothing_before_its_end() -> None:
    async with running_peers(started=1) as peers:
        reader, writer = await dial(peers[0])
        frame = encode_frame(encode(hello_from("n2", "n1")))
        writer.write(frame[:20])
        # The first piece is read while another caller is refused.
        await wait_hung_up(*(await greet(peers[0], hello_from("n9", "n1")))[1:])
        assert peers[0].events.empty()

        writer.write(frame[20:])

        assert await receive(reader) == HelloReply("")
        writer.close()


async def test_a_caller_that_says_nothing_is_hung_up_on(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(transport, "HELLO_TIMEOUT_S", 0.01)

    async with running_peers(started=1) as peers:
        await wait_hung_up(*await dial(peers[0]))


async def test_silent_callers_make_room_for_a_member(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(transport, "HELLO_TIMEOUT_S", 1000.0)
    monkeypatch.setattr(transport, "UNKNOWN_CONNECTIONS_MAX", 1)

    async with running_peers(started=1) as peers:
        silent = await dial(peers[0])

        reply, _, writer = await greet(peers[0], hello_from("n2", "n1"))

        assert reply == HelloReply("")
        await wait_hung_up(*silent)
        writer.close()


async def test_strangers_fill_neither_the_log_nor_the_memory(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(transport, "REFUSED_MAX", 2)
    monkeypatch.setattr("raftpay.support.wire.limits.LOG_EVERY_S", 1000.0)

    async with running_peers(started=1) as peers:
        for number in range(5):
            await wait_hung_up(*(await greet(peers[0], hello_from(f"stranger{number}", "n1")))[1:])
            reader, writer = await dial(peers[0])
            writer.write(encode_frame(b"no msgpack"))
            await wait_hung_up(reader, writer)

        assert caplog.text.count("peer connection closed") == 1
        assert len(peers[0].transport._refused) <= 2


# A second dial would leave a connection that the test does not close.
NO_REDIAL = {"reconnect_min_s": 1000.0, "reconnect_max_s": 1000.0}


@pytest.mark.unhurried
async def test_a_peer_that_answers_a_hello_with_something_else_is_hung_up_on() -> None:
    async with silent_peer(**NO_REDIAL) as (peer, streams):
        reader, writer = await streams.get()
        await receive(reader)
        writer.write(encode_frame(encode(Vote(1))))

        await wait_hung_up(reader, writer)
        assert peer.events.empty()


@pytest.mark.unhurried
async def test_a_peer_that_does_not_read_is_disconnected(caplog: pytest.LogCaptureFixture) -> None:
    async with silent_peer(**NO_REDIAL) as (peer, streams):
        _, writer = await streams.get()
        writer.write(encode_frame(encode(HelloReply(""))))
        await peer.wait_event("connected", "n2")
        entries = AppendEntries(1, 1, 1, 1, [LogEntry(2, 1, bytes(1 << 20))])

        for _ in range(200):
            peer.transport.send("n2", entries)

        await peer.wait_event("disconnected", "n2")
        assert caplog.text.count("peer does not read") == 1
        writer.close()
