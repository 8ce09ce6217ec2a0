"""`python -m bench.endurance`: runs the site of the deploy guide under load and upkeep, and checks all that it did.

It writes usage.svg and samples.json to its folder, and keeps the site's data and logs there if a check fails.
"""

import argparse
import asyncio
import shutil
import sys
import threading
import time
from collections import defaultdict
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Final

import msgspec
from aiohttp import web

from bench.endurance import upkeep
from bench.endurance.chart import plot
from bench.endurance.payments import ACCOUNTS, CALLER, IMPORT, Payment, Tally, balances, voids
from bench.endurance.receiver import Receiver
from bench.endurance.samples import Sample, judge, try_sample
from bench.endurance.site import HOSTS, TIMEOUT_S, Site, running_site
from bench.endurance.traffic import Traffic, until_answered
from raftpay import Account
from raftpay.admin.cluster_files import IDENTITY_NAME
from raftpay.local.ports import LOOPBACK
from raftpay_lab.drills.node_loss import wait_rebuilt
from raftpay_lab.drills.system.sites import wait_until
from raftpay_lab.drills.verification import DrillFinding, NodeReader, finding

MINUTES: Final = 21.0
TRANSFERS: Final = "transfers"
CALLERS: Final = "callers and streams"
# A run of MINUTES that does less has proved too little.
AMOUNTS_MIN: Final = {
    TRANSFERS: 2_000_000,
    CALLERS: 20_000,
    upkeep.LEADER_CHANGES: 100,
    **dict.fromkeys((upkeep.BY_LOG, upkeep.BY_SNAPSHOT, upkeep.REFILLS, upkeep.RENEWALS, upkeep.EXPIRED), 3),
}
_SAMPLE_S: Final = 2.0


async def watch(site: Site, seconds: float, out: Path, is_over: threading.Event) -> list[DrillFinding]:
    """Sample the processes for so long, and then set `is_over`. The plot is written even if the run breaks off."""
    samples = defaultdict[str, list[Sample]](list)
    began_s = time.monotonic()
    try:
        while (time_s := time.monotonic() - began_s) < seconds:
            for name, pid, folder in site.processes():
                if sample := try_sample(time_s, pid, folder):
                    samples[name].append(sample)
            await asyncio.sleep(_SAMPLE_S)
    finally:
        is_over.set()
        (out / "samples.json").write_bytes(msgspec.json.encode(samples))
        (out / "usage.svg").write_text(plot(samples, seconds))
    return judge(samples, HOSTS, seconds, wiped=upkeep.WIPED)


def read_payments(readers: Sequence[NodeReader]) -> Tally:
    """Read every transfer. Each node serves an equal part of the ledger's time, and all do so at once."""
    first_ns = next(readers[0].walk()).timestamp
    part_ns = (time.time_ns() - first_ns) // len(readers) + 1
    tally = Tally()
    lock = threading.Lock()

    def read(part: int) -> None:
        from_ns = first_ns + part * part_ns
        for one in readers[part].walk(from_ns, from_ns + part_ns - 1):
            if one.currency == "EUR":
                sides = (one.debit_account, one.credit_account)
                with lock:
                    tally.add(Payment(one.id, *sides, one.amount, one.metadata, one.target_id))

    with ThreadPoolExecutor(len(readers)) as threads:
        list(threads.map(read, range(len(readers))))
    return tally


def check_ledger(site: Site, sent: dict[str, range]) -> list[DrillFinding]:
    """Compare the ledger with what was sent. The commands show that all nodes and the backup have the same one."""
    cluster = site.cluster
    for name in HOSTS:
        wait_rebuilt(cluster.address(name), name, timeout_s=TIMEOUT_S, certificate=cluster.config.certificate)
    site.run("check", f"--deadline={TIMEOUT_S}")
    site.run("backup", "verify", f"--from={site.target}", f"--identity={IDENTITY_NAME}")
    readers = [NodeReader(address, cluster.config.certificate) for address in cluster.addresses]
    tally = read_payments(readers)
    expected = balances(sent)
    found = {one.id: one.credits_posted - one.debits_posted for one in readers[0].all_accounts()}
    wrong = [name for name in ACCOUNTS if found[name] != expected[name]]
    return [
        tally.finding("the ledger", sent),
        finding("each balance is the sum of its payments", wrong, f"{len(ACCOUNTS):,} accounts", "wrong"),
    ]


def check_webhooks(name: str, receiver: Receiver, sent: dict[str, range]) -> DrillFinding:
    wait_until(lambda: receiver.tally.count >= sum(map(len, sent.values())), timeout_s=TIMEOUT_S)
    return receiver.tally.finding(f"the webhook for {name}", sent)


def check_amounts(amounts: dict[str, int], minutes: float) -> DrillFinding:
    is_enough = all(amounts.get(what, 0) >= int(least * minutes / MINUTES) for what, least in AMOUNTS_MIN.items())
    return DrillFinding(
        "the run did enough", is_enough, ", ".join(f"{amounts.get(what, 0):,} {what}" for what in AMOUNTS_MIN)
    )


async def endure(site: Site, minutes: float, rate: float, out: Path) -> list[DrillFinding]:
    receivers = {name: Receiver((site.folder / "webhook.secret").read_text()) for name in ("all", "voids")}
    application = web.Application()
    application.add_routes(web.post(f"/{name}", receiver.take) for name, receiver in receivers.items())
    server = web.AppRunner(application)
    await server.setup()
    async with AsyncExitStack() as stack:
        stack.push_async_callback(server.cleanup)
        await web.TCPSite(server, LOOPBACK, site.ports["webhook"]).start()
        site.start_programs()
        client = await stack.enter_async_context(site.client())
        await until_answered(lambda: client.create_accounts([Account(name, "EUR") for name in ACCOUNTS]))
        traffic = Traffic(site, client, time.monotonic() + 60 * minutes)
        operator = upkeep.Upkeep(site)
        is_over = threading.Event()
        async with asyncio.TaskGroup() as tasks:
            watching = tasks.create_task(watch(site, 60 * minutes, out, is_over))
            tasks.create_task(traffic.run(rate))
            tasks.create_task(asyncio.to_thread(operator.run, is_over))
        sent = traffic.sent
        amounts = {TRANSFERS: sum(map(len, sent.values())), CALLERS: len(sent[CALLER]) + traffic.stream_count}
        return [
            check_amounts(amounts | operator.done, minutes),
            await asyncio.to_thread(check_webhooks, "all events", receivers["all"], sent),
            await asyncio.to_thread(check_webhooks, "voids", receivers["voids"], {IMPORT: voids(len(sent[IMPORT]))}),
            *await asyncio.to_thread(check_ledger, site, sent),
            *watching.result(),
        ]


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.endurance", description=__doc__)
    parser.add_argument("--minutes", type=float, default=MINUTES, help="of load; memory levels off only after several")
    parser.add_argument("--rate", type=float, default=1_650, help="transfers a second (1,650)")
    parser.add_argument("--out", type=Path, help="a new folder (bench-out/endurance-TIME)")
    arguments = parser.parse_args()
    out = Path(arguments.out or time.strftime("bench-out/endurance-%Y%m%d-%H%M%S")).absolute()
    if out.exists():
        parser.error(f"{out} exists already: name a new folder")
    print(f"Running the site for {arguments.minutes:g} minutes in {out}", flush=True)
    with running_site(out / "site") as site:
        findings = asyncio.run(endure(site, arguments.minutes, arguments.rate, out))
    for one in findings:
        print(f"{'ok' if one.is_good else 'FAILED'}: {one.claim}: {one.found}")
    if not all(one.is_good for one in findings):
        return 1
    shutil.rmtree(out / "site")
    return 0


if __name__ == "__main__":
    sys.exit(main())
