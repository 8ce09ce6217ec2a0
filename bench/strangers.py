"""`python -m bench.strangers`: what a payer loses while strangers keep 1,000 handshakes hanging at the leader's port.

Each stranger says the first words of TLS and then nothing; when the node hangs up, it calls again a second later.
Rounds with and without them take turns, because machines drift. They need the processor too, and here it is the nodes'
own, so the leader's share of it is shown as well.

`--handshakes 100000` instead: clients that shake hands and leave, one after another, and what memory the node has then.
A node gives handshakes a tenth of its time, so that this takes half an hour.
"""

import argparse
import asyncio
import contextlib
import multiprocessing
import ssl
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from multiprocessing.synchronize import Event
from pathlib import Path
from statistics import median

from bench.cluster import ACCOUNTS, loaded_cluster, place_of, processor_s
from bench.history import memory_mb
from raftpay.addresses import split_address
from raftpay.lab.bench.loads import LOADS, BenchPayers
from raftpay.lab.drills.load import run_load
from raftpay.local.cluster import LocalCluster
from raftpay.wire.sockets import connect
from raftpay.wire.tls import OutgoingTls, client_tls

PAUSE_S = 1.0


def first_words(call: OutgoingTls) -> bytes:
    said = ssl.MemoryBIO()
    with contextlib.suppress(ssl.SSLWantReadError):
        call.context.wrap_bio(ssl.MemoryBIO(), said, server_hostname=call.name).do_handshake()
    return said.read()


async def hang(address: str, words: bytes) -> None:
    """One stranger, for ever."""
    host, port = split_address(address)
    while True:
        with contextlib.suppress(OSError):
            reader, writer = await asyncio.open_connection(host, port)
            writer.write(words)
            with contextlib.suppress(OSError):
                while await reader.read(65536):
                    pass
            writer.close()
        await asyncio.sleep(PAUSE_S)


def be_strangers(address: str, words: bytes, count: int, are_there: Event) -> None:
    async def all_hang() -> None:
        asyncio.get_running_loop().call_later(PAUSE_S, are_there.set)
        await asyncio.gather(*(hang(address, words) for _ in range(count)))

    run_load(all_hang())


@contextmanager
def strangers(address: str, certificate: Path, count: int) -> Iterator[None]:
    """In a process of their own."""
    spawn = multiprocessing.get_context("spawn")
    are_there = spawn.Event()
    arguments = (address, first_words(client_tls(certificate)), count, are_there)
    process = spawn.Process(target=be_strangers, args=arguments, daemon=True)
    process.start()
    try:
        are_there.wait()
        yield
    finally:
        process.kill()
        process.join()
        time.sleep(PAUSE_S)  # The node closes their connections, which is not part of the next round.


def shake_hands(address: str, call: OutgoingTls, count: int) -> None:
    for _ in range(count):
        connect(address, timeout_s=10.0, tls=call).close()


def memory_after(cluster: LocalCluster, certificate: Path, handshakes: int) -> None:
    """A line for each tenth of them."""
    leader = cluster.wait_leader()
    number, node = next((number, name) for number, name in enumerate(cluster.names) if name != leader)
    print(f"{'handshakes':>12}{'memory of the node, MB':>26}")
    for tenth in range(11):
        if tenth > 0:
            shake_hands(cluster.address(node), client_tls(certificate), handshakes // 10)
        print(f"{tenth * handshakes // 10:>12,}{memory_mb(cluster, 'VmRSS')[number]:>26}", flush=True)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.strangers", description=__doc__)
    parser.add_argument("--strangers", type=int, default=1000, help="how many (1,000)")
    parser.add_argument("--handshakes", type=int, help="show what memory so many leave behind, and end")
    parser.add_argument("--rounds", type=int, default=10, help="of each kind (10)")
    parser.add_argument("--seconds", type=float, default=2.0, help="of a round (2)")
    arguments = parser.parse_args()
    rates: dict[bool, list[float]] = {False: [], True: []}
    shares: dict[bool, list[float]] = {False: [], True: []}
    with (
        tempfile.TemporaryDirectory(prefix="raftpay-bench-", dir=Path.cwd()) as folder,
        loaded_cluster(Path(folder) / "cluster", settings="[tls]") as cluster,
    ):
        place = place_of(cluster)
        assert place.certificate is not None
        if arguments.handshakes:
            memory_after(cluster, place.certificate, arguments.handshakes)
            return 0
        for number in range(2 * arguments.rounds):
            are_there = number % 2 == 1
            leader = cluster.wait_leader()
            hanging = strangers(cluster.address(leader), place.certificate, arguments.strangers)
            with hanging if are_there else nullcontext():
                began_s, before_s = time.monotonic(), processor_s(cluster, leader)
                time.sleep(arguments.seconds)
                busy_s = processor_s(cluster, leader) - before_s
                shares[are_there].append(busy_s / (time.monotonic() - began_s))
                payers = BenchPayers(place, LOADS["single"], ACCOUNTS, seconds=arguments.seconds)
                rates[are_there].append(run_load(payers.run()).rate)
    print(f"{'':<12}{'payments/s':>12}{'leader busy without payments':>32}")
    for are_there, title in ((False, "alone"), (True, "strangers")):
        print(f"{title:<12}{median(rates[are_there]):>12,.0f}{median(shares[are_there]):>32.1%}")
    return 0


if __name__ == "__main__":
    sys.exit(main())
