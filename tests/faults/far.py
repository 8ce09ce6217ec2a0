"""`python -m tests.faults.far [ROUND_TRIP_MS]`: three hosts far apart, with real processes, TCP and TLS.

A payer on the leader's host pays one transfer at a time, then in bulk, then while packets get lost. Fails if a leader
is deposed although none is lost, or the ledger does not have exactly what was acknowledged. Needs root, and what
hosts.py names.
"""

import argparse
import socket
import subprocess
import sys
import time
from dataclasses import replace
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

from raftpay.addresses import split_address
from raftpay.admin.bootstrap import bootstrap_cluster
from raftpay.client import Client
from raftpay.config import load
from raftpay.ledger import Account
from raftpay_lab.bench.accounts import CURRENCY, account_id
from raftpay_lab.bench.loads import LOADS, BenchPayers
from raftpay_lab.drills.load import LoadTarget, run_load
from tests.deployed import DEADLINE_S, HOSTS, deployed
from tests.hosts import Hosts, are_permitted, can_be_far, command_inside

MODULE = "tests.faults.far"
ACCOUNTS = 1000
SECONDS = 4.0
LOST_PERCENT = 2


def round_trip_ms(address: str) -> float:
    began_s = time.perf_counter()
    with socket.create_connection(split_address(address)):
        return (time.perf_counter() - began_s) * 1000


def pay(path: Path, work: str) -> None:
    """On the leader's host."""
    config = load(path)
    place = LoadTarget(config.client_addresses, config.certificate)
    trips_ms = sorted(median(round_trip_ms(address) for _ in range(5)) for address in place.addresses)
    chosen = replace(LOADS[work], payers=4) if work == "bulk" else LOADS[work]
    with Client(place.addresses, certificate=place.certificate, deadline_s=DEADLINE_S) as client:
        before = client.trial_balance().totals[0].debits_posted
        record = run_load(BenchPayers(place, chosen, ACCOUNTS, seconds=SECONDS).run())
        assert client.trial_balance().totals[0].debits_posted - before == 100 * record.done_in_all > 0
    print(
        f"round trip {trips_ms[1]:.1f} ms, {chosen}: {record.rate:,.0f}/s, p50 {record.latency_ms.p50:.1f} ms, "
        f"p99 {record.latency_ms.p99:.1f} ms"
    )


def run(folder: Path, hosts: Hosts) -> None:
    """The nodes have been started."""
    config = load(folder / "pay" / "cluster.toml")
    bootstrap_cluster(config, deadline_s=DEADLINE_S, settled_s=0.0)
    with Client(config.client_addresses, certificate=config.certificate, deadline_s=DEADLINE_S) as client:
        client.create_accounts([Account(account_id(number), CURRENCY) for number in range(ACCOUNTS)])
        before = client.status()
        paying = hosts.command(HOSTS[before.leader], [sys.executable, "-m", MODULE, "--pay", str(config.path)])
        for work in ("single", "bulk"):
            subprocess.run([*paying, work], check=True)
        assert client.status().term == before.term, "a leader was deposed"
    print(f"{LOST_PERCENT}% of the packets lost:", flush=True)
    for host in HOSTS.values():
        hosts.lose(host, LOST_PERCENT)
    subprocess.run([*paying, "tasks"], check=True)


def main() -> None:
    parser = argparse.ArgumentParser(prog=f"python -m {MODULE}", description=__doc__)
    parser.add_argument("round_trip_ms", nargs="?", type=float, default=50.0, help="between two hosts (50)")
    parser.add_argument("--inside", action="store_true", help=argparse.SUPPRESS)
    parser.add_argument("--pay", nargs=2, help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.pay:
        pay(Path(arguments.pay[0]), arguments.pay[1])
    elif arguments.inside:
        with TemporaryDirectory(prefix="raftpay-far-") as made, Hosts(list(HOSTS.values()), Path(made)) as hosts:
            for host in HOSTS.values():
                # There and back, a packet passes two cables twice.
                hosts.delay(host, arguments.round_trip_ms / 4)
            with deployed(Path(made), hosts):
                run(Path(made), hosts)
    elif are_permitted() and can_be_far():
        sys.exit(subprocess.run(command_inside(MODULE, *sys.argv[1:], "--inside"), check=False).returncode)
    else:
        parser.error("this needs root, and the packages iproute2, nftables, vde-switch and vde-wirefilter")


if __name__ == "__main__":
    main()
