"""`python -m bench [WORK ...]`: measures a fresh three-node cluster and prints one table.

Every acknowledged transfer is fsynced on a majority. The machine's own pace stands in the first row (an fdatasync of
4 KiB), because machines drift: compare rows of one run, not runs. With `--tls` a second cluster, which uses TLS, takes
each load right after the first.
"""

import argparse
import json
import os
import sys
import tempfile
import time
from contextlib import ExitStack
from dataclasses import asdict, replace
from pathlib import Path

import msgspec

from bench.beside import BESIDE, measure_beside
from bench.cluster import ACCOUNTS, loaded_cluster, place_of, use_uncompiled_client
from bench.failover import measure_gaps
from raftpay.client import Client
from raftpay.local.cluster import LocalCluster
from raftpay_lab.bench.loads import LOADS, BenchPayers, Load, TransferSource
from raftpay_lab.bench.results import CallRecorder
from raftpay_lab.charts.timeline import percentile
from raftpay_lab.drills.load import CallSchedule, LoadTarget, run_load

FSYNCS = 300
# For each second of a row, so that it measures client and cluster, not the making of transfers.
MADE_BEFORE = 400_000
MADE_BEFORE_MAX = 4_000_000
# The loads of `raftpay bench` that pay, and two more.
WORKS = {
    "bulk-several": replace(LOADS["bulk"], payers=4),
    **{name: load for name, load in LOADS.items() if not load.is_reading and load.shape is None},
    "single-sync": Load("single-sync", "the same, with the blocking client"),
    **{name: load for name, load in LOADS.items() if load.shape is not None},
}


def pay_blocking(place: LoadTarget, seconds: float) -> CallRecorder:
    """As most programs will do it."""
    made, schedule = TransferSource(ACCOUNTS), CallSchedule(seconds)
    record = CallRecorder(schedule)
    with Client(place.addresses, deadline_s=place.deadline_s, certificate=place.certificate) as client:
        while not schedule.is_over():
            transfers = made.take(1)
            began_s = time.perf_counter()
            record.note(began_s, int(client.create_transfers(transfers).are_ok))
    return record


def disk_pace_ms(folder: Path) -> list[float]:
    """Milliseconds of each fdatasync of 4 KiB in a preallocated file."""
    path, times = folder / "pace", []
    descriptor = os.open(path, os.O_RDWR | os.O_CREAT)
    try:
        os.posix_fallocate(descriptor, 0, FSYNCS * 4096)
        os.fsync(descriptor)
        for number in range(FSYNCS):
            started = time.perf_counter()
            os.pwrite(descriptor, b"x" * 4096, number * 4096)
            os.fdatasync(descriptor)
            times.append((time.perf_counter() - started) * 1000)
    finally:
        os.close(descriptor)
        path.unlink()
    return times


def print_row(title: str, rate: float | None, *latencies_ms: float | None) -> None:
    """latencies_ms: p50, p99, the longest."""
    shown = "" if rate is None else f"{rate:>12,.0f}"
    print(f"{title:<48}{shown:>12}{''.join(f'{found or 0:>10.2f}' for found in latencies_ms)}", flush=True)


def print_spread(title: str, values_ms: list[float]) -> None:
    print_row(title, None, *(percentile(values_ms, share) for share in (0.5, 0.99, 1.0)))


def print_record(title: str, record: CallRecorder) -> dict[str, object]:
    """Returns the figures."""
    latency = record.latency_ms
    print_row(title, record.rate, latency.p50, latency.p99, latency.max)
    latencies = {f"{share}_ms": value for share, value in msgspec.structs.asdict(latency).items()}
    return {"transfers_per_s": round(record.rate), **latencies}


def measure_work(name: str, clusters: dict[str, LocalCluster], seconds: float) -> dict[str, object]:
    """Print a row for each cluster. Returns the figures."""
    figures: dict[str, object] = {}
    made_before = min(int(MADE_BEFORE * seconds), MADE_BEFORE_MAX)
    if name in BESIDE:
        place, bulk = place_of(clusters[""]), WORKS["bulk-several"]
        small, large = measure_beside(place, name, bulk, seconds=seconds, made_before=made_before)
        figures[name] = print_record(f"{BESIDE[name][0]} beside bulk", small)
        figures[f"{name} bulk"] = print_record("  that bulk", large)
        return figures
    load, plain = WORKS[name], 0.0
    for kind, cluster in clusters.items():
        place = place_of(cluster)
        if name == "single-sync":
            record = pay_blocking(place, seconds)
        else:
            record = run_load(BenchPayers(place, load, ACCOUNTS, seconds=seconds, made_before=made_before).run())
        if record.wrong_results:
            raise SystemExit(f"{name}: wrong results: {dict(record.wrong_results)}")
        plain = plain or record.rate
        title = f"  with TLS: {record.rate / plain - 1:+.0%}" if kind and plain else str(load)
        figures[f"{name} {kind}".rstrip()] = print_record(title, record)
    return figures


def main() -> int:
    names = [*WORKS, *BESIDE, "failover"]
    parser = argparse.ArgumentParser(prog="python -m bench", description=__doc__)
    parser.add_argument("work", nargs="*", help=f"which rows, of {', '.join(names)} (all)")
    parser.add_argument("--seconds", type=float, default=6.0, help="how long each row loads the cluster (6)")
    parser.add_argument("--kills", type=int, default=10, help="leaders killed for the failover row (10)")
    parser.add_argument("--nodes", type=int, choices=(3, 5), default=3)
    parser.add_argument("--tls", action="store_true", help="each row also with TLS, as between machines")
    parser.add_argument("--json", type=Path, help="write the figures to this file too")
    arguments = parser.parse_args()
    unknown = sorted(set(arguments.work) - set(names))
    if unknown:
        parser.error(f"unknown work {', '.join(unknown)}: expected some of {', '.join(names)}")
    use_uncompiled_client()
    chosen = arguments.work or names
    figures: dict[str, object] = {}
    with tempfile.TemporaryDirectory(prefix="raftpay-bench-", dir=Path.cwd()) as folder:
        print(f"{'':<48}{'transfers/s':>12}{'p50 ms':>10}{'p99 ms':>10}{'max ms':>10}")
        print_spread("fdatasync of 4 KiB on this disk", disk_pace_ms(Path(folder)))
        kinds = {"": "", "tls": "[tls]"} if arguments.tls else {"": ""}
        with ExitStack() as running:
            clusters = {}
            for kind, settings in kinds.items():
                starting = loaded_cluster(Path(folder) / f"cluster{kind}", nodes=arguments.nodes, settings=settings)
                clusters[kind] = running.enter_context(starting)
            for work in (*WORKS, *BESIDE):
                if work in chosen:
                    figures |= measure_work(work, clusters, arguments.seconds)
            for kind, cluster in clusters.items():
                if "failover" in chosen:
                    gaps = measure_gaps(cluster, kills=arguments.kills)
                    title = f"longest gap, leader killed {arguments.kills} times"
                    print_spread("  with TLS" if kind else title, [gap.gap_ms for gap in gaps])
                    figures[f"failover {kind}".rstrip()] = [asdict(gap) for gap in gaps]
    if arguments.json:
        arguments.json.write_text(json.dumps(figures, indent=1))
    return 0


if __name__ == "__main__":
    sys.exit(main())
